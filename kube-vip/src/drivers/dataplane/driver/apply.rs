//! Updates the maps, leases and attachments in a safe order.

use std::time::{Duration, Instant};

use tracing::warn;

use super::{Driver, DriverError};
use crate::config::LocalClients;
use crate::drivers::dataplane::backstop::BackupFence;
use crate::drivers::dataplane::ebpf::interfaces::{AttachContext, Interfaces};
use crate::drivers::dataplane::ebpf::kernel::Kernel;
use crate::drivers::dataplane::ebpf::sync::{
    COMPACTION_THRESHOLD, Changes, LeaseAssignment, MapSync, Options, SyncError,
};
use crate::drivers::dataplane::fence::{Fence, FenceError};
use crate::drivers::dataplane::nftables;
use crate::drivers::dataplane::sysctl::reserved_ports::PortReservation;
use crate::linux::run_dir;
use crate::plan::delivery::DeliveryPolicy;
use crate::plan::{DataPlane, OpenFlows};
use crate::view::View;

impl Driver {
    /// Sets a callback that runs after each batch of Maglev tables, because thousands take seconds.
    pub fn set_progress(&mut self, progress: impl Fn() + Send + Sync + 'static) {
        if let Some(kernel) = &mut self.kernel {
            kernel.map_sync.set_progress(progress);
        }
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

    /// The time after which [`apply`](Self::apply) has work even if the plan is unchanged.
    pub(crate) fn changes_in(&self) -> Option<Duration> {
        self.kernel.as_ref()?.changes_in()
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
