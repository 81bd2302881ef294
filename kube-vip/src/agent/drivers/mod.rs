//! The drivers that change the host, and the order in which they act: build new, switch, retire old.

mod kernel;
mod wireguard;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Context as _;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use self::kernel::KernelDriver;
use crate::config::{Config, Routing, ServicePorts};
use crate::drivers::addresses::Addresses;
use crate::drivers::announce::Announcer;
use crate::drivers::announce::bgp::{BgpAnnouncer, SessionReport};
use crate::drivers::announce::link::LinkAnnouncer;
use crate::drivers::announce::table::TableAnnouncer;
use crate::drivers::dataplane::{self, MapSnapshot};
use crate::drivers::peers::Peers;
use crate::drivers::proxy::Proxies;
use crate::election::STALL_TIMEOUT;
use crate::features::egress::Egress;
use crate::features::mirror::MirrorFilters;
use crate::features::sublinks::Sublinks;
use crate::features::wireguard::Tunnels;
use crate::linux::{PacketSocket, run_dir};
use crate::plan::{Desired, HeldAddress};

/// All drivers. They never call each other; this struct passes data between them.
pub(super) struct Drivers {
    pub(super) addresses: Addresses,
    pub(super) sublinks: Sublinks,
    pub(super) egress: Egress,
    pub(super) mirror: MirrorFilters,
    pub(super) proxies: Proxies,
    pub(super) tunnels: Tunnels,
    pub(super) dataplane: dataplane::Driver,
    pub(super) announcers: Vec<Box<dyn Announcer>>,
    /// Flow replication to other agents; `None` without failover.
    pub(super) peers: Option<Arc<Peers>>,
}

/// A change from one plan to the next.
pub(super) struct Transition<'a> {
    pub(super) config: &'a Arc<Config>,
    pub(super) ports: &'a ServicePorts,
    pub(super) from: &'a Desired,
    pub(super) to: &'a Desired,
    /// The last transition partly failed, so `from` may not be fully applied.
    pub(super) is_retry: bool,
    /// Compare with the kernel's state instead of applying only the difference from `from`.
    pub(super) is_audit: bool,
    /// The eBPF programs are loaded.
    pub(super) has_programs: bool,
    /// The IPv6 programs are still loading, so the plan omits IPv6.
    pub(super) awaits_ipv6: bool,
}

/// The results of a transition.
#[derive(Default)]
pub(super) struct Outcome {
    /// Driver errors. A failure does not stop the other drivers.
    pub(super) failures: Vec<String>,
    /// VIPs that were on this host before the agent.
    pub(super) foreign: Vec<HeldAddress>,
    /// The sublinks that have just failed, with the error.
    pub(super) link_errors: Vec<(String, String)>,
    /// The data plane has changed.
    switched: bool,
    /// Some addresses are to be added after the switch.
    postponed: bool,
}

/// Creates the ARP/NDP, BGP or routing table announcer. `heartbeat` is the time of the main loop's last iteration.
pub(super) fn announcers(
    config: &Config,
    dataplane: &dataplane::Driver,
    heartbeat: watch::Receiver<Instant>,
) -> anyhow::Result<Vec<Box<dyn Announcer>>> {
    Ok(vec![match &config.routing {
        None => Box::new(on_link(dataplane)?),
        Some(Routing { table: None, .. }) => {
            Box::new(BgpAnnouncer::new(move || heartbeat.borrow().elapsed() > STALL_TIMEOUT))
        }
        Some(Routing { table: Some(table), .. }) => {
            Box::new(TableAnnouncer::new(table.clone(), &run_dir(), &config.instance)?)
        }
    }])
}

fn on_link(dataplane: &dataplane::Driver) -> anyhow::Result<impl Announcer + use<>> {
    // An agent without eBPF uses a plain socket, so that leftover eBPF programs see its frames as foreign and yield.
    let socket =
        if dataplane.has_rules() { PacketSocket::open() } else { PacketSocket::open_fenced() };
    let socket = socket.context("failed to open a packet socket to announce VIPs")?;
    let fence = dataplane.fence();
    Ok(LinkAnnouncer::new(socket, move |vip| fence.lets_speak(vip)))
}

impl Drivers {
    /// The kernel drivers in execution order. Addresses are removed before the data plane, because the kernel would
    /// answer for them without its fence.
    fn kernel(&mut self) -> [&mut dyn KernelDriver; 5] {
        [
            &mut self.addresses,
            &mut self.proxies,
            &mut self.dataplane,
            &mut self.sublinks,
            &mut self.egress,
        ]
    }

    /// Creates the resources that the new plan needs, before traffic is switched.
    pub(super) async fn build(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        // Before the addresses, or the kernel would reset the egress connections of other nodes.
        self.egress.apply(&transition.to.egress, transition.is_audit);
        if !transition.to.addresses.is_empty() {
            self.dataplane.refresh_rules();
        }
        self.tunnels.build(&transition.to.wireguard, transition.is_audit).await;
        for driver in self.kernel() {
            driver.build(transition, outcome).await;
        }
    }

    /// Switches traffic to the new plan, notifies peers and announces VIPs.
    pub(super) fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        for driver in self.kernel() {
            driver.switch(transition, outcome);
        }
        if let Some(peers) = self.peers.as_ref().filter(|_| outcome.switched)
            && let Some(world) = self.dataplane.world(&transition.to.dataplane, transition.config)
        {
            peers.show(MapSnapshot { awaits_ipv6: transition.awaits_ipv6, ..world });
        }
        for announcer in &mut self.announcers {
            announcer.apply(&transition.to.announcements);
        }
    }

    /// Applies a plan in which only Pods have changed. After an error, the caller must run a full transition.
    pub(super) fn follow(
        &mut self,
        desired: &Desired,
        config: &Config,
        awaits_ipv6: bool,
    ) -> anyhow::Result<()> {
        tokio::task::block_in_place(|| self.dataplane.apply(&desired.dataplane))?.log();
        if let Some(peers) = &self.peers
            && let Some(world) = self.dataplane.world(&desired.dataplane, config)
        {
            peers.show(MapSnapshot { awaits_ipv6, ..world });
        }
        Ok(())
    }

    /// Removes what only the old plan needed.
    pub(super) async fn retire(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        for driver in self.kernel() {
            driver.retire(transition, outcome).await;
        }
        self.connect_tunnels(transition, outcome).await;
        self.apply_mirror(transition).await;
    }

    /// Filters mirror an interface only where the eBPF programs do not.
    async fn apply_mirror(&mut self, transition: &Transition<'_>) {
        let desired = &transition.to.dataplane;
        let has_programs = |index| {
            self.dataplane
                .attachments()
                .any(|(_, it)| it.uplink.index == index && it.has_tc_ingress())
        };
        let mirror = desired.mirror.filter(|it| !has_programs(it.source));
        self.mirror
            .apply(
                mirror,
                desired.uplinks.values().map(|it| it.index).collect(),
                transition.is_audit,
            )
            .await;
    }

    /// Reverts all changes to the host. Call [`Self::stop_announcing`] first.
    pub(super) async fn close(&mut self) {
        let fence = self.dataplane.fence();
        if let Err(error) = fence.give_up_all() {
            warn!("{error}");
        }
        self.mirror.apply(None, BTreeSet::new(), false).await;
        for driver in self.kernel() {
            driver.close().await;
        }
        self.close_tunnels(&fence).await;
    }

    pub(super) async fn stop_announcing(&mut self) {
        for announcer in &mut self.announcers {
            announcer.stop().await;
        }
    }

    pub(super) fn sessions(&self) -> Vec<SessionReport> {
        self.announcers.iter().flat_map(|announcer| announcer.sessions()).collect()
    }

    /// The reason why no router receives this host's routes; `None` if any does.
    pub(super) fn announce_error(&self) -> Option<String> {
        self.announcers.iter().find(|announcer| !announcer.is_heard())?.trouble()
    }

    /// Answers a foreign claim to a VIP.
    pub(super) fn defend(&self, vip: IpAddr) {
        self.announcers.iter().for_each(|announcer| announcer.defend(vip));
    }

    /// Extends the lifetimes of addresses that would expire.
    pub(super) async fn renew(&mut self, desired: &Desired) {
        if !desired.addresses.is_empty() {
            self.dataplane.refresh_rules();
        }
        if self.addresses.are_limited() {
            let errors = self.addresses.build(&desired.addresses).await.errors;
            errors.into_iter().for_each(|error| warn!("{}", kernel::describe(error)));
        }
    }
}
