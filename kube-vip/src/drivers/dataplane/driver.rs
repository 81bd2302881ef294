//! Applies the desired state to the eBPF data plane, or to the nftables fallback.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aya::maps::{MapData, RingBuf};
use kube_vip_common::clock::EXPIRY;
use kube_vip_common::stats::{BackendTraffic, Reason, Traffic};
use tracing::{debug, info, warn};

use super::backstop::BackupFence;
use super::ebpf::affinity::Sessions;
use super::ebpf::attach::{Attachment, Egress, Ingress, Role, Target, chain};
use super::ebpf::cgroup::Sockets;
use super::ebpf::clock::ClockWriter;
use super::ebpf::counters::TrafficReader;
use super::ebpf::flow_tables::ConnectionCounter;
use super::ebpf::interfaces::{AttachContext, Interfaces};
use super::ebpf::ipv6::{Loaded, Loading};
use super::ebpf::kernel::{Kernel, clear as remove_filters_and_pins, publish_xdp_program};
use super::ebpf::object::Hook;
use super::ebpf::pins::Pins;
use super::ebpf::preload::PreloadedPrograms;
use super::ebpf::records::{Records, ReplicationMaps};
use super::ebpf::snapshot::MapSnapshot;
use super::ebpf::sync::{
    COMPACTION_THRESHOLD, Changes, LeaseAssignment, MapSync, Options, SyncError,
};
use super::ebpf::vacated::attracts_traffic;
use super::ebpf::{counters, hidden_pins, remedy};
use super::fence::{Fence, FenceError};
use super::fence_kind::FenceMechanism;
use super::nftables::delivery::DeliveryTables;
use super::nftables::driver::NftDataPlane;
use super::nftables::resets::ResetRules;
use super::nftables::{self, FenceHook, LocalClientRules};
use super::sysctl::reserved_ports::PortReservation;
use crate::config::{Config, Limits, LocalClients, TransportAddr};
use crate::linux::run_dir;
use crate::plan::delivery::DeliveryPolicy;
use crate::plan::{DataPlane, OpenFlows};
use crate::status::condition::{Code, Condition, HOST};
use crate::view::{Link, View};

/// Together with an address's lifetime, this must stay below [`EXPIRY`].
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The data plane of one instance on this host.
pub struct Driver {
    kernel: Option<Kernel>,
    /// Why eBPF is unavailable.
    pub unavailable: Option<String>,
    /// The fallback when eBPF is unavailable.
    nft: Option<NftDataPlane>,
    /// The instance name, until a previous agent's nftables rules have been removed.
    instance_to_clean_up: Option<String>,
    fence: Fence,
    backup_fence: Option<BackupFence>,
    interfaces: Interfaces,
    sockets: Sockets,
    local_client_rules: LocalClientRules,
    /// `None` until the host's firewall needs them.
    resets: Option<ResetRules>,
    rules_refreshed: Option<Instant>,
    /// `None` except on a plain host.
    nat_ports: Option<PortReservation>,
}

/// The load balancer implementation in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Balancer {
    /// eBPF programs.
    Programs,
    /// nftables NAT rules.
    Rules,
    /// No load balancing, for the given reason.
    Nobody(String),
}

/// A failure to update the data plane.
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
    /// Creates a no-op driver without kernel state.
    pub(crate) fn idle() -> Self {
        Self {
            kernel: None,
            unavailable: None,
            nft: None,
            instance_to_clean_up: None,
            backup_fence: None,
            fence: Fence::none(),
            interfaces: Interfaces::default(),
            sockets: Sockets::default(),
            local_client_rules: LocalClientRules::new(""),
            resets: None,
            rules_refreshed: None,
            nat_ports: None,
        }
    }

    /// Loads the eBPF programs, or takes over those of a previous agent of this instance. On failure, logs the reason
    /// and falls back to nftables.
    pub fn open(instance: &str, limits: &Limits, preloaded: Option<PreloadedPrograms>) -> Self {
        Self::open_for(Hook::Tc, instance, limits, preloaded)
    }

    /// Creates a driver that uses eBPF, or nftables if that fails. `hook` (XDP or TC) is where the uplinks are expected
    /// to run the balancer.
    pub fn open_for(
        hook: Hook,
        instance: &str,
        limits: &Limits,
        preloaded: Option<PreloadedPrograms>,
    ) -> Self {
        Self::with_ebpf(hook, instance, limits, preloaded)
            .unwrap_or_else(|reason| Self::without_ebpf(instance, reason))
    }

    /// Creates a driver that uses eBPF, by loading the programs or taking over those of a previous agent. The error
    /// tells the operator why eBPF is unavailable.
    pub(crate) fn with_ebpf(
        hook: Hook,
        instance: &str,
        limits: &Limits,
        preloaded: Option<PreloadedPrograms>,
    ) -> Result<Self, String> {
        let opened = Kernel::open(instance, limits, hook, preloaded).and_then(|kernel| {
            let fence = kernel.object.maps.fence()?;
            Ok((kernel, fence))
        });
        let (kernel, fence) = opened.map_err(|error| {
            debug!("{}", chain(&error));
            remedy::explain(&error)
        })?;

        // Record which bpffs has the pins, so that a later agent notices if another mount hides them.
        if kernel.pins.is_some() {
            hidden_pins::write_record(instance);
        }
        Ok(Self {
            kernel: Some(kernel),
            instance_to_clean_up: Some(instance.to_owned()),
            fence,
            local_client_rules: LocalClientRules::new(instance),
            ..Self::idle()
        })
    }

    /// Creates a driver that uses nftables, because eBPF is unavailable for `reason`, and warns about that.
    pub(crate) fn without_ebpf(instance: &str, reason: String) -> Self {
        remove_ebpf_leftovers(instance);

        let nft = NftDataPlane::open(instance);
        warn_about_fallback(&reason, &nft);

        let fence = nft.fence();
        Self {
            unavailable: Some(reason),
            nft: Some(nft),
            fence,
            local_client_rules: LocalClientRules::new(instance),
            ..Self::idle()
        }
    }

    /// Installs nftables rules that immediately stop this host from answering ARP and NDP for `vips`, because a killed
    /// agent may have left their addresses configured. `interfaces` maps names to indices.
    ///
    /// Does nothing unless the data plane uses nftables instead of eBPF.
    ///
    /// # Errors
    ///
    /// There are more VIPs than the kernel's table of ownership deadlines (leases) can hold.
    pub fn silence<'v>(
        &mut self,
        interfaces: BTreeMap<String, u32>,
        vips: impl Iterator<Item = &'v IpAddr>,
    ) -> Result<(), DriverError> {
        if let Some(nft) = &mut self.nft {
            nft.install_fence(interfaces, vips)?;
        }
        Ok(())
    }

    /// Gives the nftables rules a limited lifetime, so that they stop applying if the agent dies. The VIP addresses on
    /// the interfaces have a shorter lifetime, and so are gone by then.
    pub(crate) fn expire_rules(&mut self) {
        self.local_client_rules.lifetime = Some(Duration::from_secs(EXPIRY.into()));
        if let Some(nft) = &mut self.nft {
            nft.lifetime = self.local_client_rules.lifetime;
        }
    }

    /// Postpones the expiry of all nftables rules, at most once in [`REFRESH_INTERVAL`]. Call this before adding a VIP
    /// to an interface or extending its lifetime there, so that the rules that guard the address outlast it.
    pub(crate) fn refresh_rules(&mut self) {
        if self.rules_refreshed.is_some_and(|time| time.elapsed() < REFRESH_INTERVAL) {
            return;
        }

        self.rules_refreshed = Some(Instant::now());
        self.local_client_rules.refresh();
        if let Some(backup_fence) = &self.backup_fence {
            backup_fence.refresh();
        }
        if let Some(nft) = &self.nft {
            nft.refresh();
        }
    }

    /// Restores the rules for delivery through netfilter and for resets, if they are missing.
    pub(crate) fn repair_deliveries(&mut self) {
        if let Some(kernel) = &mut self.kernel {
            kernel.map_sync.repair_deliveries();
            if let Some(resets) = &mut self.resets {
                resets.ensure(kernel.limits.ipv6);
            }
        }
    }

    /// Returns a status condition if the nftables rules that pass packets to this node's Pods could not be written.
    pub(crate) fn delivery_condition(&self) -> Option<Condition> {
        let error = self.kernel.as_ref()?.map_sync.delivery_error()?;
        let message = format!(
            "failed to write the rules for delivery through netfilter, so kube-proxy translates for \
             this node's Pods: {error}; load nft_nat, nft_chain_nat and nft_ct, or set vip_datapath=fast"
        );
        Some(Code::DeliveryRulesFailed.about(HOST, message))
    }

    /// Pauses the flow cache permanently, so that the programs record new flows in the ordinary flow tables. Call this
    /// before exiting: the next agent may be an older version of kube-vip, which does not know the cache.
    pub(crate) fn stop_caching(&self) {
        if let Some(kernel) = &self.kernel
            && let Err(error) = kernel.object.maps.flow_tables.cache.stop()
        {
            warn!(%error, "failed to pause the flow cache");
        }
    }

    /// Tells the data plane that this agent has left for good, so that another load balancer on this host can take the
    /// VIPs at once. The agent must have withdrawn its routes, and must apply nothing afterwards.
    ///
    /// Does nothing while a VIP is still granted to this host, or its kernel would answer ARP or NDP for one. The
    /// programs or rules must then go on blocking those answers, which would draw traffic away from the next owner.
    pub(crate) fn vacate(&mut self, desired: &DataPlane, links: &BTreeMap<String, Link>) {
        if attracts_traffic(desired, links) {
            return;
        }

        if let Some(kernel) = &mut self.kernel {
            kernel.set_vacated(true);
        }

        // The rules stay if they balance ports on the host's own address, which are still in use.
        if let Some(nft) = &mut self.nft
            && !desired.vips.values().any(|vip| vip.host_address)
        {
            // With a lifetime of zero, the rules expire as soon as they are written.
            nft.lifetime = Some(Duration::ZERO);
            if let Err(error) = nft.apply(desired, &self.fence) {
                warn!(%error, "failed to disable the nftables rules; they expire in {EXPIRY} s");
            }
        }
    }

    /// Whether eBPF programs run, and can outlive this process.
    pub(crate) fn is_pinned(&self) -> bool {
        self.kernel.as_ref().is_some_and(|kernel| kernel.pins.is_some())
    }

    /// Whether the eBPF programs were loaded without IPv6 support.
    pub fn lacks_ipv6(&self) -> bool {
        self.kernel.as_ref().is_some_and(|kernel| !kernel.limits.ipv6)
    }

    /// Sets a callback that runs after each batch of Maglev tables, because thousands take seconds.
    pub fn set_progress(&mut self, progress: impl Fn() + Send + Sync + 'static) {
        if let Some(kernel) = &mut self.kernel {
            kernel.map_sync.set_progress(progress);
        }
    }

    /// Whether the eBPF data plane started empty, without a previous agent's state.
    pub fn started_empty(&self) -> bool {
        self.kernel.as_ref().is_some_and(|kernel| kernel.started_empty)
    }

    /// Whether the loaded eBPF programs lack IPv6 support, although the caller `needs_ipv6`.
    pub fn lacks(&self, needs_ipv6: bool) -> bool {
        needs_ipv6 && self.lacks_ipv6()
    }

    /// Starts reloading the programs in the background with the same maps, adding IPv6 support if `ipv6` is true. The
    /// attached programs keep running. Returns `None` without eBPF, or if the maps are not pinned.
    pub fn reload(&self, ipv6: bool) -> Option<Loading> {
        let kernel = self.kernel.as_ref()?;
        let limits = Limits { ipv6: ipv6 || kernel.limits.ipv6, ..kernel.limits.clone() };
        let hook = if self.interfaces.uses_xdp() { Hook::Xdp } else { Hook::Tc };
        let flow_tables = &kernel.object.maps.flow_tables;
        Some(Loading::begin(hook, limits, kernel.pins.as_ref()?, Arc::clone(flow_tables)))
    }

    /// Replaces the loaded programs with ones that were reloaded over the same maps, as is done to add IPv6 support.
    /// The old programs stay attached until the next [`apply`](Self::apply) attaches the new ones.
    pub fn take_up(&mut self, Loaded { mut object, limits }: Loaded) {
        let Some(kernel) = &mut self.kernel else { return };
        if let Some(pins) = &kernel.pins {
            // Other instances may call the old XDP program, which is pinned in `pins.maps()`. Point them at the new
            // one.
            publish_xdp_program(&mut object, std::slice::from_ref(pins.maps()), pins);
            object.pin_programs(&limits, pins.maps());
        }

        // Other tasks share these handles, so the new programs must use the same ones.
        let maps = &mut object.maps;
        maps.flow_tables = Arc::clone(&kernel.object.maps.flow_tables);
        maps.traffic = Arc::clone(&kernel.object.maps.traffic);
        maps.handshakes = Arc::clone(&kernel.object.maps.handshakes);

        // Each of these handles is given out only once, and its user keeps the old one. So drop the duplicates.
        maps.events = None;
        // The maps for flow replication.
        maps.travels = None;
        maps.clock = None;
        // Two handles to the flow maps: one for tracking next hops, and one for session affinity.
        maps.records = [None, None];

        kernel.object = *object;
        kernel.limits = limits;
        self.interfaces.forget_attachments();
        info!("reloaded the eBPF programs with IPv6");
    }

    /// A handle to the fence, through which the election renews leases.
    pub fn fence(&self) -> Fence {
        self.fence.clone()
    }

    /// Takes the writer of the eBPF map `CLOCK`, from which the programs read the time. Only the first call gets it:
    /// later calls return a writer that does nothing.
    pub fn clock_writer(&mut self) -> ClockWriter {
        ClockWriter::new(self.kernel.as_mut().and_then(|kernel| kernel.object.maps.clock.take()))
    }

    /// Takes the `EVENTS` ring buffer; `None` if it was already taken.
    pub fn events(&mut self) -> Option<RingBuf<MapData>> {
        self.kernel.as_mut()?.object.maps.events.take()
    }

    /// Takes a handle to the eBPF flow maps, for tracking the next hops of clients. Returns `None` without eBPF, or if
    /// it was already taken.
    pub fn records(&mut self) -> Option<Records> {
        let [for_next_hops, _for_affinity] = &mut self.kernel.as_mut()?.object.maps.records;
        for_next_hops.take()
    }

    /// Returns a shared handle to the session affinity state; `None` without eBPF. The first call also gives that state
    /// its handle to the flow maps, from which it learns the sessions.
    pub fn sessions(&mut self) -> Option<Sessions> {
        let kernel = self.kernel.as_mut()?;
        let sessions = kernel.map_sync.sessions();
        // `records` has one handle to the flow maps for each of two users, and each can be taken once.
        let [_for_next_hops, for_affinity] = &mut kernel.object.maps.records;
        if let Some(flow_maps) = for_affinity.take() {
            sessions.set_flow_maps(flow_maps);
        }
        Some(sessions)
    }

    /// Takes the eBPF map handles that flow replication needs. Returns `None` without eBPF, or if they were already
    /// taken.
    pub fn travels(&mut self) -> Option<ReplicationMaps> {
        let kernel = self.kernel.as_mut()?;
        let mut replication_maps = kernel.object.maps.travels.take()?;
        replication_maps.records.is_inherited = !kernel.started_empty;
        Some(ReplicationMaps { sessions: kernel.map_sync.sessions(), ..replication_maps })
    }

    /// A snapshot of the maps. `desired` must have been applied.
    pub fn snapshot(&self, desired: &DataPlane, config: &Config) -> Option<MapSnapshot> {
        Some(self.kernel.as_ref()?.map_sync.snapshot(desired, config))
    }

    /// Updates the maps, leases and attachments to match `desired`.
    ///
    /// # Errors
    ///
    /// A write failed. Earlier writes remain, and the next call retries.
    pub fn apply(&mut self, desired: &DataPlane) -> Result<Changes, DriverError> {
        let result = self.apply_changes(desired);
        if let Some(kernel) = &mut self.kernel
            && result.is_err()
        {
            kernel.map_sync.force_resync();
        }
        result
    }

    /// Makes the next [`apply`](Self::apply) check that the programs are still attached, and clear the stale bits of
    /// the address filter in the eBPF map `FILTER`.
    pub fn audit(&mut self) {
        self.interfaces.audit();
        if let Some(kernel) = &mut self.kernel {
            kernel.map_sync.audit();
        }
    }

    /// Hands the data plane the settings that are not part of the plan. They take effect with the next
    /// [`apply`](Self::apply).
    ///
    /// Also sets up two things when they are first needed: the reservation of NAT source ports on a plain host (one
    /// without Kubernetes), and the nftables rules for TCP resets.
    pub(crate) fn prepare_update(&mut self, flows: OpenFlows, view: &View, has_peers: bool) {
        let is_plain_host = view.is_plain_host();
        if is_plain_host && self.nat_ports.is_none() {
            self.nat_ports = Some(PortReservation::new(&run_dir(), &view.config.instance));
        }

        let Some(kernel) = &mut self.kernel else { return };

        // `retention` decides which parts of earlier plans stay in the eBPF maps for a while.
        kernel.retention.observe(&view.ports, is_plain_host, Instant::now());
        kernel.retention.set_departed_vips(view.departed_vips());

        // `map_sync` writes the maps.
        kernel.map_sync.set_open_flows(flows, view);
        kernel.map_sync.set_delivery_policy(&view.config.instance, DeliveryPolicy::of(view));
        kernel.map_sync.set_unrouted_networks(view.unrouted_networks());
        kernel.map_sync.set_options(Options {
            redirects_pods: view.redirects_pods(),
            outlier_detection: view.config.outlier_detection,
            has_peers,
            is_plain_host,
        });

        self.install_reset_rules_if_needed(view);
    }

    /// Installs nftables rules that reset unknown TCP connections, if there are other hosts and this host's firewall
    /// might drop those segments before the kernel can reset them.
    fn install_reset_rules_if_needed(&mut self, view: &View) {
        if self.resets.is_none() && view.drops_input() && !view.config.remote_peers.is_empty() {
            self.resets = ResetRules::open(&view.config.instance);
            // Opening writes nothing. This call restores any missing delivery and reset rules, and so writes these.
            self.repair_deliveries();
        }
    }

    /// Updates the data plane in a safe order: ends the leases of lost VIPs, updates the maps and attachments, starts
    /// the leases of granted VIPs, and finally sets up balancing for this host's own clients. A lease is the deadline
    /// in the kernel until which this host may answer for a VIP.
    fn apply_changes(&mut self, desired: &DataPlane) -> Result<Changes, DriverError> {
        let Some(kernel) = &mut self.kernel else {
            if let Some(nft) = &mut self.nft {
                nft.apply(desired, &self.fence)?;
            }
            return Ok(Changes::default());
        };

        // End lost leases first, so that this host stops answering before anything else changes.
        let leases = end_lost_leases(&self.fence, &mut kernel.map_sync, desired)?;

        // If a frontend uses the node's own address for NAT, no socket may take the NAT source ports.
        if let Some(reservation) = &mut self.nat_ports
            && desired.frontends.values().any(|frontend| frontend.from_node)
        {
            reservation.ensure(desired.nat_ports);
        }

        let changes = kernel.update_maps(desired)?;
        attach_programs(&mut self.interfaces, kernel, desired)?;
        self.replace_leftover_rules();

        self.start_granted_leases(leases, desired)?;
        if changes.vips > COMPACTION_THRESHOLD {
            self.fence.release_spare_memory();
        }

        self.serve_local_clients(desired);
        Ok(changes)
    }

    /// Lets this host answer for those VIPs in `leases` that the election has granted to it, by writing their deadlines
    /// to the kernel. If nftables rules back up the eBPF programs, they are updated to cover these VIPs.
    fn start_granted_leases(
        &mut self,
        leases: Vec<LeaseAssignment>,
        desired: &DataPlane,
    ) -> Result<(), FenceError> {
        for (lease_index, vip, grant) in leases {
            if let Some(grant) = grant {
                // This writes the latest deadline that the election has passed to the fence.
                self.fence.take_up(&vip, lease_index, grant.epoch)?;
            }
        }

        if let Some(backup_fence) = &mut self.backup_fence {
            backup_fence.apply(desired, &self.fence);
        }
        Ok(())
    }

    /// Removes a previous agent's nftables rules. If the eBPF programs are not pinned, it then sets up backup rules
    /// that keep this host from answering for VIPs that it does not own.
    ///
    /// Only the first call has an effect, and it must follow the attachment of the programs.
    fn replace_leftover_rules(&mut self) {
        let Some(instance) = self.instance_to_clean_up.take() else { return };
        if let Err(error) = nftables::remove_leftovers(&instance) {
            warn!(%error, "failed to remove the nftables rules of a previous agent");
        }

        // Unpinned programs vanish with a killed agent, and the kernel would go on answering for the VIPs.
        let is_unpinned = self.kernel.as_ref().is_some_and(|kernel| kernel.pins.is_none());
        // `expire_rules` sets this lifetime, and is called only if the VIPs can move to another host.
        let vips_can_fail_over = self.local_client_rules.lifetime.is_some();
        if is_unpinned && vips_can_fail_over {
            self.backup_fence = BackupFence::open(&instance, &self.fence);
        }
    }

    /// Balances this host's own connections with the socket programs, or else with NAT rules.
    fn serve_local_clients(&mut self, desired: &DataPlane) {
        let Some(kernel) = &mut self.kernel else { return };
        self.sockets.apply(&mut kernel.object, kernel.pins.as_ref(), &desired.clients);
        let has_socket_programs = self.sockets.cgroup().is_some();
        let balances_local_clients = desired.clients.whose != LocalClients::None;
        let needs_nat = !has_socket_programs && balances_local_clients;
        self.local_client_rules.apply(desired, needs_nat);
    }

    /// The interfaces and how the programs are attached to them.
    pub fn attachments(&self) -> impl Iterator<Item = (&String, &Attachment)> {
        self.interfaces.iter()
    }

    /// Checks with the kernel that the eBPF programs are still attached to all uplinks. Returns a message about the
    /// first missing or detached one.
    pub fn trouble(&self) -> Option<String> {
        let Kernel { pins, tag, .. } = self.kernel.as_ref()?;

        // Interfaces that only send replies are not checked. They may never carry a reply, and a restart would not help
        // them.
        let uplinks = self.attachments().filter(|(_, attachment)| attachment.role == Role::Uplink);
        for (name, attachment) in uplinks {
            let ifindex = attachment.uplink.index;
            let target = Target { pins: pins.as_ref(), tag: *tag, name, ifindex };
            if let Some(program) = attachment.detached_program(&target) {
                return Some(format!("{name}: another process has detached the {program}"));
            }
            let has_all_programs = attachment.is_whole();
            if !has_all_programs {
                let reason = attachment.reason.as_deref().unwrap_or("programs are missing");
                return Some(format!("{name}: {reason}"));
            }
        }
        None
    }

    /// Returns a status condition for each problem of the eBPF programs and maps. Queries the kernel.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        if let Some(message) = self.trouble() {
            conditions.push(Code::DataPlaneBroken.about(HOST, message));
        }
        for error in self.interfaces.bridge_ports.errors() {
            conditions.push(Code::BridgePortUnprotected.about(HOST, error));
        }

        let Some(kernel) = &self.kernel else { return conditions };
        if let Some(message) = kernel.map_sync.capacity_warning() {
            conditions.push(Code::TableNearlyFull.about(HOST, message));
        }
        if let Some(message) = kernel.object.maps.flow_tables.eviction_warning() {
            conditions.push(Code::FlowsEvicted.about(HOST, message));
        }
        conditions
    }

    /// Returns the mechanism that stops this host from claiming a VIP on `interface` once its lease has expired.
    pub fn strength(&self, interface: &str) -> FenceMechanism {
        if let Some(nft) = &self.nft {
            return match nft.fence_hook() {
                Some(_) => FenceMechanism::Rules,
                // Without the rules, only the limited lifetime of the address ends the claim.
                None => FenceMechanism::Lifetime,
            };
        }

        let has_egress_program = self
            .attachments()
            .any(|(name, attachment)| name == interface && attachment.egress != Egress::None);
        if has_egress_program { FenceMechanism::Programs } else { FenceMechanism::None }
    }

    /// Whether the nftables fallback is in use.
    pub fn has_rules(&self) -> bool {
        self.nft.is_some()
    }

    /// Returns what balances the load on this host (eBPF programs or nftables rules), or the reason why nothing does.
    pub fn balancer(&self) -> Balancer {
        if let Some(nft) = &self.nft {
            return match nft.balancer_error() {
                None => Balancer::Rules,
                Some(reason) => Balancer::Nobody(reason.to_owned()),
            };
        }

        if self.attachments().any(|(_, attachment)| attachment.ingress != Ingress::None) {
            Balancer::Programs
        } else {
            Balancer::Nobody("no eBPF program balances here".to_owned())
        }
    }

    /// Why the nftables fence is incomplete or missing, if it is.
    pub fn nftables_error(&self) -> Option<&str> {
        let nft = self.nft.as_ref()?;
        match nft.fence_hook() {
            Some(FenceHook::Egress) => None,
            Some(FenceHook::Output) => {
                Some("this kernel has no nftables egress hook, so packet sockets are not fenced")
            }
            None => nft.fence_error(),
        }
    }

    /// The cgroup programs that balance connections from local processes.
    pub fn sockets(&self) -> &Sockets {
        &self.sockets
    }

    /// The packets and bytes received for a frontend.
    pub fn frontend_traffic(&self, port: &TransportAddr) -> Traffic {
        let Some(kernel) = &self.kernel else { return Traffic::default() };
        let id = kernel.map_sync.frontend_id(port);
        id.map(|id| counters::frontend(&kernel.object.maps, id)).unwrap_or_default()
    }

    /// The used entries and the limit of each table.
    pub(crate) fn usage(&self) -> impl Iterator<Item = (&'static str, (u64, u64))> {
        self.kernel.iter().flat_map(|kernel| {
            kernel.map_sync.usage().into_iter().chain(kernel.object.maps.flow_tables.usage())
        })
    }

    /// Returns a reader that counts the open connections of each backend; `None` without eBPF.
    pub(crate) fn connection_counter(&self) -> Option<ConnectionCounter> {
        Some(ConnectionCounter::new(&self.kernel.as_ref()?.object.maps.flow_tables))
    }

    /// The time after which [`apply`](Self::apply) has work even if the plan is unchanged.
    pub(crate) fn changes_in(&self) -> Option<Duration> {
        self.kernel.as_ref()?.changes_in()
    }

    /// The number of established flows that were lost for lack of room.
    pub(crate) fn evicted_flows(&self) -> u64 {
        self.kernel.as_ref().map_or(0, |kernel| kernel.object.maps.flow_tables.evicted())
    }

    /// The packets and bytes to and from a backend.
    pub fn backend_traffic(&self, backend: &TransportAddr) -> BackendTraffic {
        let Some(kernel) = &self.kernel else { return BackendTraffic::default() };
        let id = kernel.map_sync.backend_id(backend);
        id.map(|id| counters::backend(&kernel.object.maps, id)).unwrap_or_default()
    }

    pub(crate) fn traffic(&self) -> TrafficReader {
        let Some(kernel) = &self.kernel else { return TrafficReader::default() };
        kernel.map_sync.traffic(&kernel.object.maps)
    }

    pub(crate) fn handshakes(&self) -> Option<Arc<super::HandshakeCounters>> {
        self.kernel.as_ref().map(|kernel| Arc::clone(&kernel.object.maps.handshakes))
    }

    /// The non-zero packet counters, by reason.
    pub fn reasons(&self) -> Vec<(Reason, u64)> {
        let Some(kernel) = &self.kernel else { return Vec::new() };
        counters::reasons(&kernel.object.maps)
    }

    /// Hands the data plane over to a successor while this process keeps running. The attached programs and the
    /// nftables rules stay in the kernel, but this process no longer owns them.
    pub(crate) fn release(mut self) {
        self.interfaces.forget_attachments();
        self.interfaces.bridge_ports.keep_attached();

        if let Some(nft) = &self.nft {
            nft.release();
        }
        if let Some(backup_fence) = &self.backup_fence {
            backup_fence.release();
        }
    }

    /// Removes all kernel state. Returns the interfaces to which this instance added a clsact qdisc.
    pub fn close(mut self) -> BTreeSet<u32> {
        // Stop answering for the VIPs first.
        if let Err(error) = self.fence.give_up_all() {
            warn!(%error, "failed to end the VIP leases");
        }

        if let Some(nft) = &self.nft {
            nft.close();
        }
        // Remove the cgroup programs and the NAT rules that balance this host's own connections.
        self.sockets.detach();
        self.local_client_rules.close();
        // These nftables rules block the VIPs in case unpinned eBPF programs vanish.
        if let Some(backup_fence) = &self.backup_fence {
            backup_fence.close();
        }

        let pins = self.kernel.as_ref().and_then(|kernel| kernel.pins.as_ref());
        let mut qdiscs = pins.map(Pins::qdiscs).unwrap_or_default();
        // This detaches the programs from all interfaces.
        let interfaces_with_own_qdisc = self.interfaces.clear();
        qdiscs.extend(interfaces_with_own_qdisc);

        if let Some(kernel) = &mut self.kernel {
            // Remove the DNAT rules that deliver packets to local backends.
            kernel.map_sync.close_deliveries();
        }
        if let Some(pins) = self.kernel.take().and_then(|kernel| kernel.pins)
            && let Err(error) = pins.remove()
        {
            warn!(%error, "failed to remove the bpffs pins");
        }
        if let Some(reservation) = &self.nat_ports {
            reservation.release();
        }
        qdiscs
    }
}

/// Stops this host from answering for the VIPs that it has lost, by ending their leases (their deadlines in the
/// kernel). A VIP is lost if it has left the plan, or if the election has not granted it to this host.
///
/// Only the VIPs that may have changed since the last update are considered. Each such VIP in the plan is also assigned
/// a lease index, and is returned with that index and its grant, if any.
fn end_lost_leases(
    fence: &Fence,
    map_sync: &mut MapSync,
    desired: &DataPlane,
) -> Result<Vec<LeaseAssignment>, DriverError> {
    let mut changed_vips = map_sync.changed_vips(desired);
    // The election may have withdrawn a VIP and granted it again so quickly that the plan looks the same.
    changed_vips.extend(fence.take_withdrawn());

    for (removed_vip, index) in map_sync.lost_leases(&changed_vips, desired) {
        fence.give_up(&removed_vip, index)?;
    }

    let leases = map_sync.assign_lease_indices(&changed_vips, desired)?;
    for (index, vip, grant) in &leases {
        if grant.is_none() {
            fence.give_up(vip, *index)?;
        }
    }
    Ok(leases)
}

/// Attaches the eBPF programs to the interfaces in `desired`.
///
/// Until that moment, the service proxy (such as kube-proxy) may still accept connections at new ports. Those late
/// connections are recorded afterwards, so that the programs leave them to the proxy.
fn attach_programs(
    interfaces: &mut Interfaces,
    kernel: &mut Kernel,
    desired: &DataPlane,
) -> Result<(), SyncError> {
    let context = AttachContext {
        object: &mut kernel.object,
        pins: kernel.pins.as_ref(),
        // This number tells this instance's TC filters from those of another.
        tag: kernel.tag,
        has_frontends: kernel.map_sync.has_frontends(),
    };
    interfaces.apply(context, desired)?;
    kernel.map_sync.adopt_late_proxy_connections(&kernel.object.maps, desired)
}

/// Removes the eBPF programs of a previous agent, and the nftables rules that passed their packets to local Pods.
fn remove_ebpf_leftovers(instance: &str) {
    remove_filters_and_pins(instance);
    // The delivery tables hold those nftables rules.
    if let Err(error) = DeliveryTables::new(instance).remove() {
        debug!(%error, "failed to remove a previous agent's rules for delivery");
    }
}

/// Logs that eBPF is unavailable for `reason`, whether nftables balances in its place, and how to enable eBPF if a
/// remedy is known.
fn warn_about_fallback(reason: &str, nft: &NftDataPlane) {
    let balancing = match nft.balancer_error() {
        None => "nftables balances with NAT".to_owned(),
        Some(error) => format!("load balancing is disabled ({error})"),
    };
    warn!("eBPF is unavailable: {reason}; the kernel answers for the VIPs, {balancing}");

    if let Some(remedy) = remedy::find() {
        warn!("to enable eBPF, {remedy}");
    }
}
