//! Writes the fence and the load balancing rules, and remembers what the kernel has.

use std::cell::OnceCell;
use std::sync::Arc;

use super::balance::{self, BalancerSpec};
use super::rules::{self, ClockReading, FenceHook, FenceOptions, FenceSpec, LeasesByIndex};
use super::{copy_name, guard, is_forced_by_test_env, name, remove_tables};
use crate::linux::netfilter::{Batch, Filter, NetfilterError};

pub(super) struct Writer {
    netlink: Filter,
    name: String,
    /// The name of the load balancing tables.
    balancer_table_name: String,
    pub installed: Option<InstalledFence>,
    /// The inputs of the installed load balancing rules.
    installed_balancer: Option<Arc<BalancerSpec>>,
    pub rejected: Option<RejectedBalancer>,
    /// Looked for once, because that delays the renewal of leases.
    missing_modules: OnceCell<Vec<&'static str>>,
}

/// The inputs and options of the fence that the kernel has.
pub(super) struct InstalledFence {
    spec: FenceSpec,
    pub options: FenceOptions,
}

/// Load balancing rules that the kernel has rejected.
pub(super) struct RejectedBalancer {
    spec: Arc<BalancerSpec>,
    pub reason: String,
}

impl Writer {
    /// Opens the netlink socket through which an instance's nftables rules are written. Nothing is written yet.
    pub(super) fn open(instance: &str) -> Result<Self, NetfilterError> {
        Ok(Self {
            netlink: Filter::open()?,
            name: name(instance),
            balancer_table_name: balance::name(instance),
            installed: None,
            installed_balancer: None,
            rejected: None,
            missing_modules: OnceCell::new(),
        })
    }

    /// The options of the installed fence; `None` unless it was built from `spec`.
    fn options_if_unchanged(&self, spec: &FenceSpec) -> Option<FenceOptions> {
        let installed = self.installed.as_ref()?;
        (installed.spec == *spec).then_some(installed.options)
    }

    /// Ends the leases with these indices, which must be sorted, in a small transaction that leaves the other rules
    /// alone. Returns false if that was not possible, so that the caller must write everything.
    pub(super) fn try_end_leases(&self, spec: &FenceSpec, lease_indices: &[u32]) -> bool {
        let Some(options) = self.options_if_unchanged(spec) else { return false };

        let affects_any_vip =
            spec.vips.values().any(|index| lease_indices.binary_search(index).is_ok());
        // The transaction would be empty, so leave this case to the full write.
        if !affects_any_vip {
            return false;
        }

        // A lease has a chain in the tables that filter announcements, and another in those that balance connections.
        let mut batch = Batch::new();
        for vip_table in rules::vip_tables(&self.name, spec, options.fence_hook) {
            rules::end_leases(&mut batch, vip_table, spec, lease_indices);
        }
        if let Some(balancer) = &self.installed_balancer {
            balance::end_leases(
                &mut batch,
                &self.balancer_table_name,
                balancer,
                spec,
                lease_indices,
            );
        }

        self.netlink.change(batch).is_ok()
    }

    /// Writes two sets of nftables rules: the fence and the load balancer. The fence blocks the announcements of any
    /// VIP in `spec` that has no valid lease.
    ///
    /// Only a failure of the fence is an error. Balancing rules that the kernel rejects are recorded in
    /// `self.rejected`, and not tried again until that is cleared.
    pub(super) fn write(
        &mut self,
        spec: &FenceSpec,
        requested_balancer: Option<&Arc<BalancerSpec>>,
        leases: &LeasesByIndex,
    ) -> Result<(), NetfilterError> {
        let now = ClockReading::now();
        let balancer = requested_balancer.filter(|balancer| !self.was_rejected(balancer));

        // An unchanged fence needs only new deadlines. If that fails, its tables are rebuilt below.
        if let Some(options) = self.options_if_unchanged(spec) {
            let mut batch = Batch::new();
            rules::write_deadlines(&mut batch, &self.name, spec, leases, options.fence_hook, now);
            if let Some(balancer) = balancer {
                self.add_balancer_changes(&mut batch, spec, balancer, leases, now);
            }
            if self.netlink.change(batch).is_ok() {
                self.installed_balancer = balancer.cloned();
                return Ok(());
            }
        }

        self.replace_fence(spec, leases, now)?;

        // Use a separate transaction, so that rejected load balancing rules cannot break the fence.
        self.installed_balancer = None;
        if let Some(balancer) = balancer {
            self.replace_balancer(spec, balancer, leases, now);
        }
        Ok(())
    }

    fn was_rejected(&self, balancer: &Arc<BalancerSpec>) -> bool {
        self.rejected.as_ref().is_some_and(|rejected| rejected.spec == *balancer)
    }

    /// Writes only the load balancing rules to nftables, in several transactions if they are too large for one. Records
    /// them in `installed_balancer`, or in `rejected` if that fails.
    fn replace_balancer(
        &mut self,
        spec: &FenceSpec,
        balancer: &Arc<BalancerSpec>,
        leases: &LeasesByIndex,
        now: ClockReading,
    ) {
        let mut batch = Batch::new();
        self.add_balancer_changes(&mut batch, spec, balancer, leases, now);

        let mut result = self.netlink.change(batch);
        let is_too_large =
            result.as_ref().is_err_and(|error| error.errno() == Some(libc::EMSGSIZE));
        if is_too_large {
            result = self.write_balancer_in_parts(spec, balancer, leases, now);
        }

        match result {
            Ok(()) => self.installed_balancer = Some(Arc::clone(balancer)),
            Err(error) => {
                let reason = self.explain_rejection(&error);
                self.rejected = Some(RejectedBalancer { spec: Arc::clone(balancer), reason });
            }
        }
    }

    /// Writes load balancing rules that exceed the socket's buffer, in several transactions. `fence_spec` lists the
    /// VIPs.
    ///
    /// The tables are incomplete between those transactions, and without a NAT chain the kernel would reset even open
    /// connections. So a temporary copy of the new rules is written first, and removed at the end.
    fn write_balancer_in_parts(
        &self,
        fence_spec: &FenceSpec,
        balancer: &Arc<BalancerSpec>,
        leases: &LeasesByIndex,
        now: ClockReading,
    ) -> Result<(), NetfilterError> {
        let copy_table_name = copy_name(&self.balancer_table_name);

        let mut batch = Batch::new();
        let is_owned_by_socket = false;
        balance::replace_all(
            &mut batch,
            &copy_table_name,
            balancer,
            fence_spec,
            leases,
            is_owned_by_socket,
            now,
        );
        // A new transaction may begin here, between the finished copy and the real tables.
        batch.allow_split();
        self.add_balancer_changes(&mut batch, fence_spec, balancer, leases, now);
        let result = self.commit_in_parts(batch);

        // Remove the copy even after a failure.
        let mut removal = Batch::new();
        balance::remove(&mut removal, &copy_table_name);
        result.and(self.netlink.change(removal))
    }

    fn commit_in_parts(&self, batch: Batch) -> Result<(), NetfilterError> {
        for part in batch.into_parts() {
            self.netlink.change(part)?;
        }
        Ok(())
    }

    /// Describes why the kernel has rejected the load balancing rules: by the missing NAT modules if there are any, and
    /// otherwise by `error` itself.
    fn explain_rejection(&self, error: &NetfilterError) -> String {
        let missing = self.missing_modules.get_or_init(|| self.netlink.missing_nat_modules());
        if missing.is_empty() {
            return error.to_string();
        }
        format!("these kernel modules are missing: {}", missing.join(", "))
    }

    /// Recreates the fence: the nftables tables that keep this host from announcing a VIP without a valid lease. Tries
    /// each variant of them until the kernel accepts one, and otherwise returns the first error.
    fn replace_fence(
        &mut self,
        spec: &FenceSpec,
        leases: &LeasesByIndex,
        now: ClockReading,
    ) -> Result<(), NetfilterError> {
        // Start with the variant that has worked before: `nft flush ruleset` may merely have removed the tables.
        let previous_options = self.installed.take().map(|installed| installed.options);

        let mut first_error = None;
        for options in previous_options.into_iter().chain(options_by_preference()) {
            let batch = rules::replace_all(&self.name, spec, leases, options, now);
            match self.netlink.change(batch) {
                Ok(()) => {
                    self.installed = Some(InstalledFence { spec: spec.clone(), options });
                    return Ok(());
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }
        match first_error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Adds the commands to the batch that bring the installed load balancing tables in line with `balancer`: it
    /// removes them if there is nothing to balance, updates only their lease deadlines if the rules are unchanged, and
    /// otherwise recreates them. The guard tables, which close the VIPs' unused ports, are updated too.
    fn add_balancer_changes(
        &self,
        batch: &mut Batch,
        spec: &FenceSpec,
        balancer: &Arc<BalancerSpec>,
        leases: &LeasesByIndex,
        now: ClockReading,
    ) {
        let is_unchanged = self.installed_balancer.as_ref() == Some(balancer);
        self.add_guard(batch, spec, balancer, is_unchanged);

        let name = &self.balancer_table_name;
        if balancer.is_empty() {
            if !is_unchanged {
                balance::remove(batch, name);
            }
        } else if is_unchanged {
            balance::write_deadlines(batch, name, balancer, spec, leases, now);
        } else {
            balance::replace_all(
                batch,
                name,
                balancer,
                spec,
                leases,
                self.are_tables_owned_by_socket(),
                now,
            );
        }
    }

    /// Adds commands to the batch for the guard tables, which drop connections to the ports of a VIP that no Service
    /// has. They are recreated if they differ from the installed ones, and their lifetime is extended in any case.
    fn add_guard(
        &self,
        batch: &mut Batch,
        spec: &FenceSpec,
        balancer: &BalancerSpec,
        is_balancer_unchanged: bool,
    ) {
        let name = guard::name(&self.name);
        let is_installed = is_balancer_unchanged
            || self.installed_balancer.as_ref().is_some_and(|old| old.guard == balancer.guard);
        if !is_installed {
            balancer.guard.write(batch, &name, self.are_tables_owned_by_socket());
        }
        balancer.guard.refresh(batch, &name, spec.lifetime);
    }

    /// Whether the tables are created so that only our netlink socket can modify them.
    fn are_tables_owned_by_socket(&self) -> bool {
        self.installed.as_ref().is_some_and(|installed| installed.options.owned)
    }

    pub(super) fn remove_all(&mut self) -> Result<(), NetfilterError> {
        self.installed = None;
        remove_tables(&self.netlink, &self.name, &self.balancer_table_name).map(drop)
    }
}

/// The variants of the fence tables to try, best first. The netdev egress hook sees all frames but needs Linux 5.16. An
/// `owned` table can be modified only by our netlink socket, which not every kernel supports.
fn options_by_preference() -> impl Iterator<Item = FenceOptions> {
    let hooks: &[FenceHook] = if is_forced_by_test_env("output") {
        &[FenceHook::Output]
    } else {
        &[FenceHook::Egress, FenceHook::Output]
    };
    hooks.iter().flat_map(|&fence_hook| {
        [FenceOptions { fence_hook, owned: true }, FenceOptions { fence_hook, owned: false }]
    })
}
