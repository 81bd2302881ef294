//! Keeps the kernel programs and their maps as desired.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aya::maps::{MapData, RingBuf};
use kube_vip_common::clock::EXPIRY;
use kube_vip_common::stats::{BackendTraffic, Reason, Traffic};
use tracing::{info, warn};

use super::ebpf::affinity::Sessions;
use super::ebpf::attach::{Attachment, Egress, Ingress, Target, chain};
use super::ebpf::cgroup::Sockets;
use super::ebpf::clock::ClockWriter;
use super::ebpf::closed_port::ClosedPort;
use super::ebpf::interfaces::{Interfaces, Means};
use super::ebpf::ipv6::{Loaded, Loading};
use super::ebpf::kernel::{Kernel, clear, show_others};
use super::ebpf::object::Hook;
use super::ebpf::pins::Pins;
use super::ebpf::preload::Begun;
use super::ebpf::records::{Records, Travels};
use super::ebpf::snapshot::World;
use super::ebpf::sync::{Changes, MANY, SyncError};
use super::ebpf::vacated::is_vacated;
use super::ebpf::{counters, hidden_pins, remedy};
use super::fence::{Fence, FenceError};
use super::fence_kind::Strength;
use super::nftables::driver::Ruled;
use super::nftables::{self, FenceHook, OwnClients};
use crate::config::{Config, Limits, LocalClients, TransportAddr};
use crate::host::capabilities;
use crate::plan::DataPlane;
use crate::view::Link;

/// Together with an address's lifetime, this must stay below [`EXPIRY`].
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The data plane of one instance on this host.
pub struct Driver {
    kernel: Option<Kernel>,
    /// Why there are no kernel programs.
    pub unavailable: Option<String>,
    /// What stands in for them.
    ruled: Option<Ruled>,
    /// Rules of an earlier agent that had no programs may be there.
    leftover: Option<String>,
    fence: Fence,
    interfaces: Interfaces,
    sockets: Sockets,
    own_clients: OwnClients,
    rules_refreshed: Option<Instant>,
}

/// Who spreads connections over backends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Balancer {
    /// The kernel programs.
    Programs,
    /// Rules of the packet filter, by address translation.
    Rules,
    /// Nobody, for this reason.
    Nobody(String),
}

/// Why the data plane is not as desired.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// A map could not be written.
    #[error(transparent)]
    Sync(#[from] SyncError),
    /// A lease could not be written.
    #[error(transparent)]
    Fence(#[from] FenceError),
}

impl Driver {
    /// One that does nothing, and has nothing in the kernel.
    pub(crate) fn idle() -> Self {
        Self {
            kernel: None,
            unavailable: None,
            ruled: None,
            leftover: None,
            fence: Fence::none(),
            interfaces: Interfaces::default(),
            sockets: Sockets::default(),
            own_clients: OwnClients::of(""),
            rules_refreshed: None,
        }
    }

    /// Loads the programs, or takes over what an earlier agent of this instance left in the kernel.
    /// Where that does not go the host does without, and says why.
    pub fn open(instance: &str, limits: &Limits, preloaded: Option<Begun>) -> Self {
        Self::open_for(Hook::Tc, instance, limits, preloaded)
    }

    /// As [`open`](Self::open), for the hook that the uplinks are expected to use.
    pub fn open_for(hook: Hook, instance: &str, limits: &Limits, preloaded: Option<Begun>) -> Self {
        let opened = Kernel::open(instance, limits, hook, preloaded).and_then(|kernel| {
            let fence = kernel.object.maps.fence()?;
            Ok((kernel, fence))
        });
        match opened {
            Ok((kernel, fence)) => {
                if kernel.pins.is_some() {
                    hidden_pins::note(instance);
                }
                let (leftover, own_clients) = (Some(instance.to_owned()), OwnClients::of(instance));
                Self { kernel: Some(kernel), leftover, fence, own_clients, ..Self::idle() }
            }
            Err(error) => {
                let mut reason = chain(&error);
                if let Some(missing) = capabilities::missing_for_programs() {
                    reason = format!("{missing} ({reason})");
                } else if ["(os error 1)", "(os error 13)"].iter().any(|it| reason.contains(it)) {
                    reason = format!("{}: {reason}", capabilities::FORBIDDEN);
                }
                Self::without_programs(instance, reason)
            }
        }
    }

    /// One whose rules of the packet filter stand in for the programs, for this reason.
    pub(crate) fn without_programs(instance: &str, reason: String) -> Self {
        clear(instance);
        let ruled = Ruled::open(instance);
        let instead = match ruled.unbalanced() {
            None => "nf_tables balances, by address translation".to_owned(),
            Some(reason) => format!("nothing is balanced ({reason})"),
        };
        warn!("no kernel programs: {reason}; the kernel answers for the VIPs, {instead}");
        if let Some(remedy) = remedy::find() {
            warn!("to change that, {remedy}");
        }
        let (fence, own_clients) = (ruled.fence(), OwnClients::of(instance));
        Self { unavailable: Some(reason), ruled: Some(ruled), fence, own_clients, ..Self::idle() }
    }

    /// Silences the VIPs at once where there are no kernel programs: an agent that was killed may have
    /// left their addresses here. `interfaces` come with their numbers.
    ///
    /// # Errors
    ///
    /// There are too many.
    pub fn silence<'v>(
        &mut self,
        interfaces: BTreeMap<String, u32>,
        vips: impl Iterator<Item = &'v IpAddr>,
    ) -> Result<(), DriverError> {
        self.ruled.as_mut().map_or(Ok(false), |ruled| ruled.judge(interfaces, vips)).map(drop)
    }

    /// Makes nftables rules expire after the agent's death, once its addresses have.
    pub(crate) fn expire_rules(&mut self) {
        self.own_clients.lifetime = Some(Duration::from_secs(EXPIRY.into()));
        if let Some(ruled) = &mut self.ruled {
            ruled.lifetime = self.own_clients.lifetime;
        }
    }

    /// Extends the rules' lifetime. Call this before adding or extending an address, so that its fence outlasts it.
    pub(crate) fn refresh_rules(&mut self) {
        if self.rules_refreshed.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) {
            self.rules_refreshed = Some(Instant::now());
            self.own_clients.refresh();
            self.ruled.iter().for_each(Ruled::refresh);
        }
    }

    /// Lets a successor on this host take the VIPs at once, unless the fence is still needed. The agent must have
    /// withdrawn its routes, and apply nothing afterwards.
    pub(crate) fn vacate(&mut self, desired: &DataPlane, links: &BTreeMap<String, Link>) {
        if !is_vacated(desired, links) {
            return;
        }
        if let Some(kernel) = &mut self.kernel {
            kernel.set_vacated(true);
        }
        // Ports on the host's own address are still in use.
        if let Some(ruled) = &mut self.ruled
            && !desired.vips.values().any(|vip| vip.host_address)
        {
            ruled.lifetime = Some(Duration::ZERO);
            if let Err(error) = ruled.apply(desired, &self.fence) {
                warn!("failed to disable the nftables rules; they expire in {EXPIRY} s: {error}");
            }
        }
    }

    /// Whether the kernel programs know no IPv6 yet.
    pub fn lacks_ipv6(&self) -> bool {
        self.kernel.as_ref().is_some_and(|kernel| !kernel.limits.ipv6)
    }

    /// Has this called whenever a part of something long is done: thousands of tables take seconds.
    pub fn set_progress(&mut self, progress: impl Fn() + Send + Sync + 'static) {
        if let Some(kernel) = &mut self.kernel {
            kernel.mirror.set_progress(progress);
        }
    }

    /// Whether there are kernel programs, and none that an earlier agent has left.
    pub fn begins_anew(&self) -> bool {
        self.kernel.as_ref().is_some_and(|kernel| kernel.begins_anew)
    }

    /// Whether IPv6 is needed and the programs lack it.
    pub fn lacks(&self, ipv6: bool) -> bool {
        ipv6 && self.lacks_ipv6()
    }

    /// Begins to load the programs again, over the same maps. What is there already goes on.
    pub fn load_whole(&self, ipv6: bool) -> Option<Loading> {
        let kernel = self.kernel.as_ref()?;
        let limits = Limits { ipv6: ipv6 || kernel.limits.ipv6, ..kernel.limits.clone() };
        let hook = if self.interfaces.uses_xdp() { Hook::Xdp } else { Hook::Tc };
        Some(Loading::begin(hook, limits, kernel.pins.as_ref()?))
    }

    /// Has them take the place of the others at the next [`apply`](Self::apply).
    pub fn take_up(&mut self, Loaded { mut object, limits }: Loaded) {
        let Some(kernel) = &mut self.kernel else { return };
        if let Some(pins) = &kernel.pins {
            show_others(&mut object, std::slice::from_ref(pins.maps()), pins);
        }
        // Whoever reads these maps has them already, and their memory.
        let (maps, known) = (&mut object.maps, &kernel.object.maps.ipv6);
        if let Err(error) = known.give_way(&maps.ipv6) {
            warn!("connections over IPv6 are not told of: {}", chain(&error));
        }
        maps.ipv6 = Arc::clone(known);
        (maps.events, maps.travels, maps.clock) = (None, None, None);
        maps.records = [None, None];
        kernel.object = *object;
        kernel.limits = limits;
        self.interfaces.renew();
        info!("reloaded the eBPF programs with IPv6");
    }

    /// The fence, for the election.
    pub fn fence(&self) -> Fence {
        self.fence.clone()
    }

    /// The hand that moves the clock, once.
    pub fn clock_writer(&mut self) -> ClockWriter {
        ClockWriter::new(self.kernel.as_mut().and_then(|kernel| kernel.object.maps.clock.take()))
    }

    /// `EVENTS`, once for each set of loaded programs.
    pub fn events(&mut self) -> Option<RingBuf<MapData>> {
        self.kernel.as_mut()?.object.maps.events.take()
    }

    /// The records of connections, once, for whoever finds out where clients are.
    pub fn records(&mut self) -> Option<Records> {
        self.kernel.as_mut()?.object.maps.records[0].take()
    }

    /// Clients that are to stay with the backends they came to.
    pub fn sessions(&mut self) -> Option<Sessions> {
        let kernel = self.kernel.as_mut()?;
        let sessions = kernel.mirror.sessions();
        if let Some(records) = kernel.object.maps.records[1].take() {
            sessions.read_from(records);
        }
        Some(sessions)
    }

    /// What whoever speaks with other hosts needs, once.
    pub fn travels(&mut self) -> Option<Travels> {
        let kernel = self.kernel.as_mut()?;
        let travels = kernel.object.maps.travels.take()?;
        Some(Travels { sessions: kernel.mirror.sessions(), ..travels })
    }

    /// What the maps say now that `desired` has been applied, by this configuration.
    pub fn world(&self, desired: &DataPlane, config: &Config) -> Option<World> {
        Some(self.kernel.as_ref()?.mirror.world(desired, config))
    }

    /// Makes everything as desired: maps, ownership, then the interfaces.
    ///
    /// # Errors
    ///
    /// What could not be written; the rest is, and the next call tries again.
    pub fn apply(&mut self, desired: &DataPlane) -> Result<Changes, DriverError> {
        let result = self.apply_changes(desired);
        if let Some(kernel) = self.kernel.as_mut().filter(|_| result.is_err()) {
            kernel.mirror.distrust();
        }
        result
    }

    /// Has the next [`apply`](Self::apply) tidy up what single changes leave behind.
    pub fn audit(&mut self) {
        self.interfaces.audit();
        if let Some(kernel) = &mut self.kernel {
            kernel.mirror.audit();
        }
    }

    fn apply_changes(&mut self, desired: &DataPlane) -> Result<Changes, DriverError> {
        let Some(kernel) = &mut self.kernel else {
            if let Some(ruled) = &mut self.ruled {
                ruled.apply(desired, &self.fence)?;
            }
            return Ok(Changes::default());
        };
        let mut addresses = kernel.mirror.changed_vips(desired);
        addresses.extend(self.fence.take_lapsed());
        // First of all: nothing may be answered any more while the rest is being changed.
        for (vip, index) in kernel.mirror.lost_leases(&addresses, desired) {
            self.fence.give_up(&vip, index)?;
        }
        let leases = kernel.mirror.number_leases_of(&addresses, desired)?;
        for (index, vip, _) in leases.iter().filter(|(.., grant)| grant.is_none()) {
            self.fence.give_up(vip, *index)?;
        }
        let closed = kernel.closed.as_ref().map_or(0, ClosedPort::number);
        let changes = kernel.mirror.apply(&mut kernel.object.maps, desired, closed)?;
        let means =
            Means { object: &mut kernel.object, pins: kernel.pins.as_ref(), tag: kernel.tag };
        self.interfaces.apply(means, desired)?;
        if let Some(instance) = self.leftover.take()
            && let Err(error) = nftables::remove_left(&instance)
        {
            warn!("rules of an agent without kernel programs stay behind: {error}");
        }
        for (index, vip, grant) in leases {
            if let Some(grant) = grant {
                self.fence.take_up(&vip, index, grant.epoch)?;
            }
        }
        if changes.vips > MANY {
            self.fence.pack();
        }
        self.sockets.apply(&mut kernel.object, kernel.pins.as_ref(), &desired.clients);
        let unled = self.sockets.cgroup().is_none() && desired.clients.whose != LocalClients::None;
        self.own_clients.apply(desired, unled);
        Ok(changes)
    }

    /// The interfaces and how the programs are attached to them.
    pub fn attachments(&self) -> impl Iterator<Item = (&String, &Attachment)> {
        self.interfaces.iter()
    }

    /// What is not attached as it should be, in a line; the kernel is asked.
    pub fn trouble(&self) -> Option<String> {
        let Kernel { pins, tag, .. } = self.kernel.as_ref()?;
        self.attachments().find_map(|(name, at)| {
            let target = Target { pins: pins.as_ref(), tag: *tag, name, ifindex: at.uplink.index };
            if let Some(lost) = at.lost(&target) {
                return Some(format!("{name}: somebody has detached the {lost}"));
            }
            let reason = || at.reason.as_deref().unwrap_or("programs are missing");
            (!at.is_whole()).then(|| format!("{name}: {}", reason()))
        })
    }

    /// What ends this host's ownership at that interface if nobody else does: no claim to a VIP leaves
    /// there without a lease, whoever makes it.
    pub fn strength(&self, interface: &str) -> Strength {
        let mut attached = self.attachments().filter(|(name, _)| *name == interface);
        match &self.ruled {
            Some(ruled) if ruled.way().is_some() => Strength::Rules,
            Some(_) => Strength::Lifetime,
            None if attached.any(|(_, at)| at.egress != Egress::None) => Strength::Programs,
            None => Strength::None,
        }
    }

    /// Whether rules of the packet filter stand in for the programs.
    pub fn has_rules(&self) -> bool {
        self.ruled.is_some()
    }

    /// Who balances here.
    pub fn balancer(&self) -> Balancer {
        match &self.ruled {
            Some(ruled) => match ruled.unbalanced() {
                None => Balancer::Rules,
                Some(reason) => Balancer::Nobody(reason.to_owned()),
            },
            None if self.attachments().any(|(_, at)| at.ingress != Ingress::None) => {
                Balancer::Programs
            }
            None => Balancer::Nobody("no eBPF program balances here".to_owned()),
        }
    }

    /// What is wanting in the rules that stand in for the programs.
    pub fn unruled(&self) -> Option<&str> {
        let ruled = self.ruled.as_ref()?;
        match ruled.way() {
            Some(FenceHook::Egress) => None,
            Some(FenceHook::Output) => Some("this kernel judges only what it sends itself"),
            None => ruled.trouble(),
        }
    }

    /// The programs for sockets of this host's processes.
    pub fn sockets(&self) -> &Sockets {
        &self.sockets
    }

    /// What arrived for a frontend.
    pub fn frontend_traffic(&self, port: &TransportAddr) -> Traffic {
        let count = |kernel: &Kernel| {
            let id = kernel.mirror.frontend_id(port)?;
            Some(counters::frontend(&kernel.object.maps, id))
        };
        self.kernel.as_ref().and_then(count).unwrap_or_default()
    }

    /// What went to a backend and came back.
    pub fn backend_traffic(&self, backend: &TransportAddr) -> BackendTraffic {
        let count = |kernel: &Kernel| {
            let id = kernel.mirror.backend_id(backend)?;
            Some(counters::backend(&kernel.object.maps, id))
        };
        self.kernel.as_ref().and_then(count).unwrap_or_default()
    }

    /// Packets by what became of them.
    pub fn reasons(&self) -> Vec<(Reason, u64)> {
        self.kernel
            .as_ref()
            .map(|kernel| counters::reasons(&kernel.object.maps))
            .unwrap_or_default()
    }

    /// Takes everything out of the kernel. Returns the interfaces with a clsact qdisc of ours.
    pub fn close(mut self) -> BTreeSet<u32> {
        // Silence first.
        if let Err(error) = self.fence.give_up_all() {
            warn!("{error}");
        }
        if let Some(ruled) = &self.ruled {
            ruled.close();
        }
        self.sockets.detach();
        self.own_clients.close();
        let pins = self.kernel.as_ref().and_then(|kernel| kernel.pins.as_ref());
        let mut qdiscs = pins.map(Pins::qdiscs).unwrap_or_default();
        qdiscs.extend(self.interfaces.clear());
        if let Some(pins) = self.kernel.take().and_then(|kernel| kernel.pins)
            && let Err(error) = pins.remove()
        {
            warn!("pins stay behind: {error}");
        }
        qdiscs
    }
}
