//! Static VIP ownership from the configuration file: `singleNode`, or `startAsLeader` on one host.
//!
//! Without an election, nothing prevents two hosts from both being configured as the owner.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::error;

use super::{Election, STALL_TIMEOUT, Summary};
use crate::config::Config;
use crate::drivers::dataplane::{Fence, Term};
use crate::linux::boot_time;
use crate::view::{VipRole, VipRoles};

/// How long ownership lasts after a renewal. The kernel then stops answering for the VIP.
pub const TERM: Duration = Duration::from_secs(3);

/// Interval between renewals; two may be late or lost.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// Static ownership never changes hands, so its epoch is constant.
const EPOCH: u64 = 1;

/// Renews the configured ownership as long as the main loop is responsive.
pub struct Fixed {
    owned: watch::Sender<Owned>,
    fence: Fence,
    renewal: JoinHandle<()>,
}

impl Fixed {
    /// Takes ownership and starts renewing it. `heartbeat` is the time of the main loop's last iteration.
    pub fn start(config: &Config, fence: Fence, heartbeat: watch::Receiver<Instant>) -> Self {
        let owned = watch::Sender::new(Owned::new(config));
        owned.borrow().renew(&fence);
        let renewal = tokio::spawn(renew_periodically(fence.clone(), owned.subscribe(), heartbeat));
        Self { owned, fence, renewal }
    }
}

impl Election for Fixed {
    fn configure(&mut self, _before: &Config, config: &Config) {
        self.owned.send_replace(Owned::new(config));
        // A new VIP need not wait for the next renewal.
        self.owned.borrow().renew(&self.fence);
    }

    /// Returns this host's role for each VIP: owner of all of them, or of none.
    fn standings(&self, config: &Config) -> VipRoles {
        let role = if is_owner(config) {
            VipRole::Owner { epoch: EPOCH }
        } else {
            VipRole::Follower { owner: None }
        };
        config.vips.addresses().map(|vip| (*vip, role)).collect()
    }

    /// Reports only the epoch of a VIP's first owner. An epoch numbers the successive owners, and static ownership has
    /// only one.
    fn summary(&self) -> Summary {
        Summary { first_epoch: EPOCH, ..Summary::default() }
    }

    /// Leaves the ownership in place, so that a restarted agent can renew it.
    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        self.renewal.abort();
        Box::pin(async {})
    }
}

/// The VIPs that the configuration assigns to this host.
#[derive(Clone, Debug)]
struct Owned {
    vips: Vec<IpAddr>,
    /// Ownership never expires.
    never_expires: bool,
}

impl Owned {
    fn new(config: &Config) -> Self {
        let vips =
            if is_owner(config) { config.vips.addresses().copied().collect() } else { Vec::new() };
        // A single node has no other host to take over, so its ownership needs no deadline.
        Self { vips, never_expires: config.single_node }
    }

    /// Tells the kernel that this host owns each VIP for another [`TERM`], or for ever on a single node.
    fn renew(&self, fence: &Fence) {
        let end = boot_time() + TERM.as_nanos() as u64;
        let term = Term { epoch: EPOCH, until: if self.never_expires { u64::MAX } else { end } };
        for vip in &self.vips {
            if let Err(error) = fence.offer(vip, term) {
                error!(%error, %vip, "failed to renew VIP ownership");
            }
        }
    }
}

fn is_owner(config: &Config) -> bool {
    config.single_node || config.start_as_leader
}

/// Periodically renews the ownership of the `owned` VIPs in the kernel. It skips the renewal while the main loop has no
/// `heartbeat`, so that a hung agent loses them. Returns when the `owned` channel closes.
async fn renew_periodically(
    fence: Fence,
    owned: watch::Receiver<Owned>,
    heartbeat: watch::Receiver<Instant>,
) {
    let mut ticks = interval(RENEW_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let is_sender_gone = owned.has_changed().is_err();
        if is_sender_gone {
            return;
        }

        let is_stalled = heartbeat.borrow().elapsed() > STALL_TIMEOUT;
        if !is_stalled {
            let owned = owned.borrow().clone();
            owned.renew(&fence);
        }
    }
}
