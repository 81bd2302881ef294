//! Withholds a backend's reset of a SYN, once, and wakes the agent.
//!
//! The client retransmits after a second (RFC 6298 §2.1). By then the agent has probed the backend and excluded it,
//! so the SYN reaches another one.

use kube_vip_common::backend::NO_BACKEND;
use kube_vip_common::event::{Event, INTERVAL, REFUSAL_WITHHELD};
use kube_vip_common::frontend::{FrontendKey, HAS_SPARE_BACKEND};
use kube_vip_common::settings::{EXCLUDES_BACKENDS, VACATED};

use crate::frame::Key as _;
use crate::handshake;
use crate::helpers::boot_time;
use crate::maps::{self, EVENTS, NO_RETRY, SETTINGS, WITHHELD};

const FINGERPRINTS: usize = 2048;

/// The agent writes whole seconds to `CLOCK`, once a second.
const MAX_CLOCK_AGE: u32 = 2;

/// Value of `WITHHELD`.
#[repr(C)]
pub struct Withheld {
    /// The last notification of the agent.
    event: Event,
    /// A direct-mapped cache. A refusal that it has forgotten is withheld again.
    fingerprints: [u32; FINGERPRINTS],
}

/// Decides whether to drop the RST with which `backend` refuses a connection, so that the client repeats its SYN and
/// may reach another backend. `acknowledgement` is the RST's ACK number.
#[inline(always)]
pub(crate) fn withhold(frontend_key: [u64; 3], backend: u32, acknowledgement: u32) -> bool {
    let [key_high, key_low, key_port] = frontend_key;
    withhold_refusal(key_high, key_low, key_port, backend, acknowledgement) != 0
}

/// Decides whether to drop the RST with which `backend` refuses a connection, and returns 1 if so. The client then
/// repeats its SYN, and the agent, which this wakes, can exclude the backend in the meantime.
///
/// The RST is dropped only if the retry could reach another backend, and only once for each SYN. The first three
/// arguments are the frontend's key. As a global function it is verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn withhold_refusal(
    key_high: u64,
    key_low: u64,
    key_port: u64,
    backend: u32,
    acknowledgement: u32,
) -> u32 {
    if backend == NO_BACKEND
        || !can_retry([key_high, key_low, key_port])
        || !can_agent_exclude_backends()
    {
        return 0;
    }

    let Some(withheld) = WITHHELD.get_ptr_mut(0) else { return 0 };
    // SAFETY: the element stays allocated. A race between CPUs repeats a notification, or loses a fingerprint.
    let withheld = unsafe { &mut *withheld };

    // A retransmitted SYN has the same sequence number, which the reset acknowledges. So a known fingerprint means that
    // this SYN has had a reset dropped already.
    let fingerprint = acknowledgement.wrapping_add(backend);
    let last_fingerprint = &mut withheld.fingerprints[fingerprint as usize % FINGERPRINTS];
    if *last_fingerprint == fingerprint {
        return 0;
    }
    *last_fingerprint = fingerprint;

    handshake::count(backend, handshake::WITHHELD);
    notify(&mut withheld.event);
    1
}

/// Whether a repeated SYN to the frontend with this `key` could reach another backend.
///
/// The frontend needs a spare backend. It must also be absent from `NO_RETRY`, which lists the frontends at which the
/// agent has failed to exclude a refusing backend.
#[inline(always)]
fn can_retry(key: [u64; 3]) -> bool {
    maps::frontend(key).is_some_and(|frontend| frontend.flags & HAS_SPARE_BACKEND != 0)
        && NO_RETRY.get_ptr(FrontendKey::from_words(key)).is_none()
}

/// Whether a running agent would exclude a backend that refuses connections.
#[inline(always)]
fn can_agent_exclude_backends() -> bool {
    const NANOS_PER_SECOND: u64 = 1_000_000_000;

    let flags = SETTINGS.get(0).map_or(0, |settings| settings.flags);
    let now = (boot_time() / NANOS_PER_SECOND) as u32;
    // The feature must be on, and the agent must not have exited (`VACATED`). It sets the clock once a second, so a
    // recent clock shows that it is alive.
    flags & (EXCLUDES_BACKENDS | VACATED) == EXCLUDES_BACKENDS
        && now.saturating_sub(maps::clock()) <= MAX_CLOCK_AGE
}

/// Wakes the agent because a backend's refusal was withheld, at most once per `INTERVAL`. `event` is the last
/// notification, which is updated and sent again.
#[inline(always)]
fn notify(event: &mut Event) {
    let now = boot_time();
    if now.wrapping_sub(event.time) >= INTERVAL {
        event.time = now;
        event.kind = REFUSAL_WITHHELD;
        // A failure is harmless, because the agent also reads the counts periodically.
        #[expect(clippy::needless_borrows_for_generic_args, reason = "a copy would need stack")]
        let _ = EVENTS.output(&*event, 0);
    }
}
