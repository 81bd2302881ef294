//! Probes for an existing VIP owner with ARP or ND before this host bootstraps a cluster.
//!
//! A reinstalled host has an empty state directory, and its peers may be undiscovered or unreachable. An owner still
//! answers for its VIPs on the link.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use kube_vip_quorum::node::BootstrapProbe;
use parking_lot::Mutex;

use crate::config::Config;
use crate::linux::prober::Prober;
use crate::sources::links;
use crate::status::history::conflicts::Claim;
use crate::view::Mac;

/// Number of probe rounds. Together they last longer than a failover.
const PROBE_ROUNDS: u32 = 5;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Probing this many VIPs is enough to detect a cluster.
const MAX_PROBED_VIPS: usize = 32;

/// The last foreign claim to a VIP that the eBPF programs reported. They consume such frames before any socket sees
/// them.
#[derive(Clone, Debug, Default)]
pub(super) struct LastClaim {
    shared: Arc<Mutex<Option<(Instant, Claim)>>>,
}

impl LastClaim {
    pub(super) fn record(&self, claim: &Claim) {
        let now = Instant::now();
        *self.shared.lock() = Some((now, claim.clone()));
    }

    /// The VIP and the MAC address of the last announcement by another host, if it has arrived since `start`.
    fn since(&self, start: Instant) -> Option<(IpAddr, Mac)> {
        let last_claim = self.shared.lock();
        match &*last_claim {
            Some((time, claim)) if *time >= start => Some((claim.address, claim.mac)),
            _ => None,
        }
    }
}

/// Creates the check that runs before this host bootstraps a new quorum: it probes the primary interface for a host
/// that already answers for a VIP. The eBPF programs may intercept that answer, and it then appears in `last_claim`.
///
/// The check returns a reason not to bootstrap, or `None`. A failure to probe is such a reason.
pub(super) fn for_config(config: &Config, last_claim: &LastClaim) -> BootstrapProbe {
    let interface = config.interface.clone();
    let last_claim = last_claim.clone();
    let vips: Arc<[IpAddr]> = config.vips.addresses().take(MAX_PROBED_VIPS).copied().collect();

    BootstrapProbe::new(move || {
        let interface = interface.clone();
        let vips = Arc::clone(&vips);
        let last_claim = last_claim.clone();
        Box::pin(async move {
            match find_owner(&interface, vips, &last_claim).await {
                Ok(found) => found.map(|(vip, mac)| format!("{mac} answers for {vip}")),
                Err(error) => Some(format!("failed to probe for VIP owners: {error:#}")),
            }
        })
    })
}

/// Returns one of the `vips` for which another host answers, with that host's MAC address.
async fn find_owner(
    interface: &str,
    vips: Arc<[IpAddr]>,
    last_claim: &LastClaim,
) -> anyhow::Result<Option<(IpAddr, Mac)>> {
    let links = links::snapshot().await?;
    let link = links.get(interface).with_context(|| format!("interface {interface} not found"))?;
    let index = link.index;
    let mac = link.mac;

    let start = Instant::now();
    let answer = tokio::task::spawn_blocking(move || send_probes(index, mac, &vips)).await??;
    // The eBPF programs may have consumed the answer before the socket saw it.
    Ok(answer.or_else(|| last_claim.since(start)))
}

/// Probes for the `vips` from `mac`, and returns the first reply from another MAC address. Blocks.
fn send_probes(interface: u32, mac: Mac, vips: &[IpAddr]) -> io::Result<Option<(IpAddr, Mac)>> {
    let mut prober = Prober::open()?;
    let mut owner = None;

    for _ in 0..PROBE_ROUNDS {
        for vip in vips {
            prober.send(interface, mac, *vip)?;
        }
        prober.listen(PROBE_INTERVAL, |reply| {
            if vips.contains(&reply.address) && reply.mac != mac {
                owner.get_or_insert((reply.address, reply.mac));
            }
        })?;
        if owner.is_some() {
            break;
        }
    }
    Ok(owner)
}
