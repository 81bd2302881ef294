//! Behaviour without an agent. The programs outlive it so that a restart keeps connections, but must yield to a
//! successor that cannot detach them, such as Go kube-vip.
//!
//! The agent sets `CLOCK` once a second, and [`VACATED`] on a clean exit.
//!
//! | job | ends |
//! |---|---|
//! | answering for a VIP | at the lease deadline |
//! | dropping conflicting claims | at [`AGENT_DEAD`] |
//! | fencing a VIP, whose address the agent may have left | at [`ADDRESSES_GONE`], or when a local process announces that VIP |
//! | redirecting local sockets | after [`AGENT_TIMEOUT_SECONDS`]; on an owner, when its addresses expire |
//! | balancing by the last tables | when a successor claims a VIP or attracts its route, or after `abandoned_after` |
//!
//! Established flows never read the time. The packet that ends balancing empties `FILTER`, which a returning agent
//! rewrites.

use kube_vip_common::address::Address;
use kube_vip_common::clock::{AGENT_TIMEOUT_SECONDS, EXPIRY, ROUTE_EXPIRY};
use kube_vip_common::settings::{
    ADDRESSES_EXPIRE, REDIRECT_WITHOUT_AGENT, ROUTED_VIPS, ROUTES_EXPIRE, UNATTENDED, VACATED,
};
use kube_vip_common::vip::{CEDED, CONFINED, Vip};

use crate::helpers::boot_time;
use crate::maps::{self, SETTINGS, VIPS};
use crate::ownership;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// An agent is running.
const AGENT_RUNNING: u8 = 0;
/// The agent is killed or frozen, and its addresses may still be configured.
const AGENT_DEAD: u8 = 1;
/// The agent's addresses are gone too, so a local VIP belongs to another program.
const ADDRESSES_GONE: u8 = 2;
/// `abandoned_after` has passed.
const ABANDONED: u8 = 3;

/// Returns the seconds since the user-space agent last set `CLOCK`, which it does once a second while it runs. Returns
/// 0 if no agent has set it yet.
#[inline(always)]
fn heartbeat_age() -> u32 {
    match maps::clock() {
        0 => 0,
        last_heartbeat => ((boot_time() / NANOS_PER_SECOND) as u32).saturating_sub(last_heartbeat),
    }
}

/// Whether the agent has missed some heartbeats, but not for longer than a restart may take.
#[inline(always)]
pub(crate) fn may_be_restarting() -> bool {
    const MISSED_SECONDS: u32 = 3;
    // An age below `MISSED_SECONDS` wraps around, so one comparison checks both bounds.
    heartbeat_age().wrapping_sub(MISSED_SECONDS) < EXPIRY - MISSED_SECONDS
}

#[inline(always)]
fn settings_flags() -> u32 {
    SETTINGS.get(0).map_or(0, |settings| settings.flags)
}

/// Checks the user-space agent's heartbeat, and returns its state, such as [`AGENT_RUNNING`]. A missing heartbeat is
/// recorded in `SETTINGS`, and a long absence stops all balancing.
#[inline(always)]
pub(crate) fn update_agent_state() -> u8 {
    // This global function returns the state's number, not a boolean.
    abandoned() as u8
}

/// Checks the agent's heartbeat, and returns the number of its state, from [`AGENT_RUNNING`] to [`ABANDONED`]. As a
/// global function, this is verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn abandoned() -> u32 {
    evaluate_heartbeat().into()
}

/// Derives the state of the user-space agent from the age of its last heartbeat:
///
/// * [`AGENT_RUNNING`]: the heartbeat is recent, and the agent has not exited.
/// * [`AGENT_DEAD`]: it has timed out, and the agent may have left VIPs on the interfaces.
/// * [`ADDRESSES_GONE`]: the agent has left none, so any local VIP belongs to another program.
/// * [`ABANDONED`]: `abandoned_after` seconds have passed, and this function stops all balancing.
#[inline(always)]
fn evaluate_heartbeat() -> u8 {
    let age = heartbeat_age();
    let Some(settings) = SETTINGS.get_ptr_mut(0) else {
        return AGENT_RUNNING;
    };
    // SAFETY: the element stays allocated. A returning agent may write it at the same time, but it repeats its write,
    // so a lost update does no harm.
    let settings = unsafe { &mut *settings };

    // An agent that exits cleanly sets this flag to say that it has left no VIP address behind.
    let is_vacated = settings.flags & VACATED != 0;
    if age < AGENT_TIMEOUT_SECONDS {
        return if is_vacated { ADDRESSES_GONE } else { AGENT_RUNNING };
    }

    if settings.abandoned_after != 0 && age >= settings.abandoned_after {
        stop_balancing();
        return ABANDONED;
    }

    // Record the timeout once. This flag lets the UDP path notice the agent's absence without reading the time.
    if settings.flags & UNATTENDED == 0 {
        settings.flags |= UNATTENDED;
    }

    // The addresses of a killed agent are gone too, if they were given a lifetime and its `EXPIRY` seconds have passed.
    if is_vacated || (settings.flags & ADDRESSES_EXPIRE != 0 && age >= EXPIRY) {
        return ADDRESSES_GONE;
    }
    AGENT_DEAD
}

/// Stops all balancing, by clearing the bitmaps of our addresses and ports. Every packet then counts as unrelated.
///
/// This is a global eBPF function, which the verifier checks only once. Such a function must return a number, here 0.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn stop_balancing() -> u32 {
    maps::clear_filters();
    0
}

/// Whether local sockets are still redirected to a frontend's backends.
///
/// That is always so while the user-space agent runs. After that, redirection needs the flag `REDIRECT_WITHOUT_AGENT`,
/// and ends when the kernel removes the expired VIP. One of the host's own addresses (`is_host_address`) never expires.
#[inline(always)]
pub(crate) fn redirects_sockets(is_host_address: bool) -> bool {
    let agent_silent_seconds = heartbeat_age();
    let flags = settings_flags();
    let has_expired =
        !is_host_address && flags & ADDRESSES_EXPIRE != 0 && agent_silent_seconds >= EXPIRY;
    agent_silent_seconds < AGENT_TIMEOUT_SECONDS
        || (flags & REDIRECT_WITHOUT_AGENT != 0 && !has_expired)
}

/// Whether a client's SYN or datagram must be checked for a sign that another program has taken over a routed VIP.
/// [`yield_routes`] does that check.
///
/// The check reads the time, which is too slow for every datagram. So datagrams are checked only once the agent has
/// exited (`VACATED`) or is known to be missing (`UNATTENDED`).
#[inline(always)]
pub(crate) fn must_check_routes(is_syn: bool) -> bool {
    let flags = settings_flags();
    flags & ROUTED_VIPS != 0 && (is_syn || flags & (VACATED | UNATTENDED) != 0)
}

/// Stops balancing and returns 1 if the user-space agent is gone and routers no longer have its routes. Otherwise
/// returns 0.
///
/// The caller has received a new flow. Without our routes, that can only mean that another program announces the VIP.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn yield_routes() -> u32 {
    let age = heartbeat_age();
    let flags = settings_flags();

    // An agent that exits cleanly withdraws its routes and sets `VACATED`. Even then, it counts as gone only after its
    // heartbeat has timed out.
    let are_withdrawn = flags & VACATED != 0 && age >= AGENT_TIMEOUT_SECONDS;
    // A killed agent's routes may time out instead. The flag says whether they do, and `ROUTE_EXPIRY` after how long.
    if are_withdrawn || (flags & ROUTES_EXPIRE != 0 && age >= ROUTE_EXPIRY) {
        stop_balancing();
        return 1;
    }
    0
}

/// Whether other hosts' claims to VIPs pass unchecked, because no agent is running. This also updates the agent's
/// state, like [`update_agent_state`].
#[inline(always)]
pub(crate) fn accepts_all_claims() -> bool {
    // This global function checks the heartbeat, and returns the number of the agent's state.
    abandoned() != AGENT_RUNNING.into()
}

/// Whether ARP requests and neighbour solicitations for a VIP are passed to the kernel instead of being handled here.
///
/// That is mainly so when the user-space agent is gone, and another program on this host may have taken the VIP over.
/// `CEDED` says that such a program has announced it. This function also updates the recorded state of the agent.
#[inline(always)]
pub(crate) fn defers_to_kernel(vip: &Vip) -> bool {
    // A `CONFINED` VIP is tied to one interface. The kernel answers requests only there.
    if vip.flags & CONFINED != 0 && ownership::owned(vip) {
        return true;
    }

    match update_agent_state() {
        AGENT_RUNNING => false,
        AGENT_DEAD => vip.flags & CEDED != 0,
        // The agent has left no VIP on the interfaces. So the kernel can only answer for another program's address, and
        // may do so unless this host still owns the VIP.
        ADDRESSES_GONE => vip.flags & CEDED != 0 || !ownership::owned(vip),
        // `ABANDONED`: the agent has been gone for so long that all traffic is left to the kernel.
        _ => true,
    }
}

/// The sender of an outgoing claim to a VIP.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimSource {
    /// An agent with eBPF programs, or those programs.
    Agent,
    /// Any other process.
    Process,
    /// The kernel, for a local address.
    Kernel,
}

/// Decides whether this host may send an ARP or neighbour discovery packet that claims a VIP, and records a takeover.
///
/// While the user-space agent runs, only the VIP's owner may. Once the agent is gone, a claim by another process shows
/// that a different program has taken the VIP over, so this marks the VIP as `CEDED` and stops balancing.
#[inline(always)]
pub(crate) fn allows_claim(address: &Address, vip: &Vip, claim_source: ClaimSource) -> bool {
    let is_owner = ownership::owned(vip);
    // An agent may claim only what this host owns, even if it has missed its heartbeats: it may have been frozen. But
    // if our agent has exited (`VACATED`), the sender is another instance, and counts as an ordinary process.
    if claim_source == ClaimSource::Agent && settings_flags() & VACATED == 0 {
        return is_owner;
    }

    match update_agent_state() {
        AGENT_RUNNING => is_owner,
        // The agent is gone. Anyone may claim a VIP that is already ceded, and the kernel may claim one that this host
        // still owns.
        AGENT_DEAD | ADDRESSES_GONE
            if vip.flags & CEDED != 0 || (claim_source == ClaimSource::Kernel && is_owner) =>
        {
            true
        }
        // The kernel may only be speaking for a stale address that the dead agent has left on the interface.
        AGENT_DEAD if claim_source == ClaimSource::Kernel => false,
        AGENT_DEAD | ADDRESSES_GONE => {
            // Another program has taken over this VIP.
            cede(address);
            true
        }
        // The agent has been gone for so long that nothing is blocked (the state `ABANDONED`).
        _ => true,
    }
}

/// Gives a VIP up to another program on this host: its ARP and neighbour discovery packets are no longer dropped, and
/// balancing stops. Other VIPs stay blocked, because a killed agent may have left addresses that have a new owner
/// elsewhere.
#[inline(always)]
fn cede(address: &Address) {
    if let Some(vip) = VIPS.get_ptr_mut(address) {
        // SAFETY: the entry stays allocated while the program runs, and the agent replaces it instead of writing to it.
        unsafe { (*vip).flags |= CEDED };
    }
    stop_balancing();
}
