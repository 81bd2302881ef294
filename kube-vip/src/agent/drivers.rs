//! The drivers that change the host, and the order in which they act.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Context as _;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use crate::config::{Config, Routing};
use crate::drivers::addresses::Addresses;
use crate::drivers::announce::Announcer;
use crate::drivers::announce::bgp::{BgpAnnouncer, SessionReport};
use crate::drivers::announce::link::LinkAnnouncer;
use crate::drivers::announce::table::TableAnnouncer;
use crate::drivers::conntrack::Conntrack;
use crate::drivers::dataplane::{self, MapSnapshot};
use crate::drivers::peers::Peers;
use crate::drivers::proxy::Proxies;
use crate::drivers::{Driver, Outcome, Transition};
use crate::election::STALL_TIMEOUT;
use crate::features::Feature;
use crate::linux::{PacketSocket, netlink, run_dir};
use crate::plan::Desired;

pub(super) struct Drivers {
    pub(super) addresses: Addresses,
    pub(super) conntrack: Conntrack,
    pub(super) proxies: Proxies,
    pub(super) dataplane: dataplane::Driver,
    /// Flow replication to other agents; `None` without failover.
    pub(super) peers: Option<Arc<Peers>>,
    pub(super) announcers: Vec<Box<dyn Announcer>>,
    pub(super) features: Vec<Box<dyn Feature>>,
}

/// Creates the components that attract traffic for the VIPs: one for ARP and neighbour discovery, and one for routes,
/// through a kernel routing table or BGP. `heartbeat` is the time of the main loop's last iteration.
pub(super) fn announcers(
    config: &Config,
    dataplane: &dataplane::Driver,
    heartbeat: watch::Receiver<Instant>,
) -> anyhow::Result<Vec<Box<dyn Announcer>>> {
    let mut all: Vec<Box<dyn Announcer>> = Vec::new();
    if !config.is_only_routed() {
        all.push(Box::new(link_announcer(dataplane)?));
    }

    let may_mix_link_and_bgp = config.features.is_mixed;
    if let Some(Routing { table: Some(table), .. }) = &config.routing {
        all.push(Box::new(TableAnnouncer::new(table.clone(), &run_dir(), &config.instance)?));
    } else if config.routing.is_some() || may_mix_link_and_bgp {
        let is_agent_stalled = move || heartbeat.borrow().elapsed() > STALL_TIMEOUT;
        all.push(Box::new(BgpAnnouncer::new(is_agent_stalled)));
    }
    Ok(all)
}

/// Creates the announcer that sends gratuitous ARP and neighbour advertisements for the VIPs that this host owns.
fn link_announcer(dataplane: &dataplane::Driver) -> anyhow::Result<impl Announcer + use<>> {
    // `open_fenced` marks the frames as this agent's, for its eBPF programs. With nftables, the frames stay unmarked.
    // Programs that an earlier agent has left then see them as a foreign claim, and stop balancing.
    let uses_nftables = dataplane.has_rules();
    let uses_ebpf = !uses_nftables;
    let socket = if uses_ebpf { PacketSocket::open_fenced() } else { PacketSocket::open() };
    let socket = socket.context("failed to open a packet socket to announce VIPs")?;

    let fence = dataplane.fence();

    // Counting the announcements would keep an entry for every VIP that was ever announced.
    Ok(LinkAnnouncer::new(socket, move |vip| fence.may_announce(vip)))
}

impl Drivers {
    /// All drivers, in the order in which they remove things from the host. Steps that add or renew things use the
    /// reverse order.
    ///
    /// The kernel answers ARP for any assigned address. An address must therefore be removed before the rules that
    /// restrict those answers, and added after them.
    fn all(&mut self) -> Vec<&mut dyn Driver> {
        let Self { addresses, conntrack, proxies, dataplane, peers, announcers, features } = self;
        let mut all: Vec<&mut dyn Driver> =
            vec![addresses, conntrack, proxies, dataplane, peers, announcers];
        all.extend(features.iter_mut().map(|feature| &mut **feature as &mut dyn Driver));
        all
    }

    /// Has each driver create what the new plan needs, before traffic is switched to it. The drivers run in reverse
    /// order, so that the addresses are assigned last, when everything that serves them exists.
    pub(super) async fn build(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        for driver in self.all().into_iter().rev() {
            driver.build(transition, outcome).await;
        }
    }

    /// Has each driver switch traffic from the old plan to the new one. This runs between `build` and `retire`.
    pub(super) fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        for driver in self.all() {
            driver.switch(transition, outcome);
        }
    }

    /// Has each driver remove what only the old plan needed, after traffic has been switched to the new one.
    pub(super) async fn retire(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        for driver in self.all() {
            driver.retire(transition, outcome).await;
        }
    }

    /// Runs each driver's periodic upkeep. Called once a second. As in [`Self::build`], the drivers run in reverse
    /// order, so that the addresses are renewed last.
    pub(super) async fn tick(&mut self, desired: &Desired) {
        for driver in self.all().into_iter().rev() {
            driver.tick(desired).await;
        }
    }

    /// Ends the ownership of all VIPs, and has each driver revert its changes to the host. Failures are only logged.
    /// Call [`Self::stop_announcing`] first.
    pub(super) async fn close(&mut self) {
        let fence = self.dataplane.fence();
        let mut outcome = Outcome::default();
        let error_if_any = fence.give_up_all().err();
        outcome.fail(error_if_any);

        for driver in self.all() {
            driver.close(&fence, &mut outcome).await;
        }
        for failure in &outcome.failures {
            warn!("{}", failure.message);
        }

        // The drivers have listed the interfaces to which this agent had added a clsact qdisc.
        for ifindex in outcome.qdiscs {
            if let Err(error) = netlink::delete_clsact(ifindex).await {
                warn!(%error, ifindex, "failed to remove the clsact qdisc");
            }
        }
    }

    /// Applies a plan in which only Service endpoints have changed, without running the other drivers. After an error,
    /// the caller must apply the whole plan.
    ///
    /// `awaits_ipv6` means that the eBPF programs for IPv6 are still loading.
    pub(super) fn apply_endpoint_changes(
        &mut self,
        desired: &Desired,
        config: &Config,
        awaits_ipv6: bool,
    ) -> anyhow::Result<()> {
        tokio::task::block_in_place(|| self.dataplane.apply(&desired.dataplane))?.log();

        // Flow replication needs the new contents of the maps.
        if let Some(peers) = &self.peers
            && let Some(snapshot) = self.dataplane.snapshot(&desired.dataplane, config)
        {
            peers.set_snapshot(MapSnapshot { awaits_ipv6, ..snapshot });
        }
        Ok(())
    }

    pub(super) async fn stop_announcing(&mut self) {
        for announcer in &mut self.announcers {
            announcer.stop().await;
        }
    }

    pub(super) fn sessions(&self) -> Vec<SessionReport> {
        self.announcers.iter().flat_map(|announcer| announcer.sessions()).collect()
    }

    /// The error of the first announcer whose routes reach no router; `None` if there is no such announcer.
    pub(super) fn announce_error(&self) -> Option<String> {
        let failing_announcer = self.announcers.iter().find(|announcer| !announcer.is_heard())?;
        failing_announcer.trouble()
    }

    /// Announces `vip` again, because another host has claimed it.
    pub(super) fn defend(&self, vip: IpAddr) {
        for announcer in &self.announcers {
            announcer.defend(vip);
        }
    }
}
