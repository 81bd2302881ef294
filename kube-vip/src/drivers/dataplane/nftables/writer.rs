//! Writes the fence and the load balancing rules, and remembers what the kernel has.

use std::cell::OnceCell;
use std::sync::Arc;

use super::balance::{self, BalancerSpec};
use super::rules::{self, ClockReading, FenceHook, FenceOptions, FenceSpec, Terms};
use super::{copy_name, guard, is_hook_forced, name, remove};
use crate::linux::netfilter::{Batch, Filter, NetfilterError};

pub(super) struct Writer {
    filter: Filter,
    name: String,
    /// The name of the load balancing tables.
    balance: String,
    pub installed: Option<InstalledFence>,
    /// The inputs of the installed load balancing rules.
    balanced: Option<Arc<BalancerSpec>>,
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
    pub(super) fn open(instance: &str) -> Result<Self, NetfilterError> {
        Ok(Self {
            filter: Filter::open()?,
            name: name(instance),
            balance: balance::name(instance),
            installed: None,
            balanced: None,
            rejected: None,
            missing_modules: OnceCell::new(),
        })
    }

    /// The options of the installed fence; `None` unless it was built from `spec`.
    fn options_if_installed(&self, spec: &FenceSpec) -> Option<FenceOptions> {
        let installed = self.installed.as_ref()?;
        (installed.spec == *spec).then_some(installed.options)
    }

    /// Ends the leases, which are sorted, without rewriting the others. Returns whether that worked.
    pub(super) fn end(&self, spec: &FenceSpec, leases: &[u32]) -> bool {
        let Some(options) = self.options_if_installed(spec) else { return false };

        let mut batch = Batch::new();
        for part in rules::parts(&self.name, spec, options.fence_hook) {
            rules::end(&mut batch, part, spec, leases);
        }
        if let Some(balanced) = &self.balanced {
            let spec = balanced.restrict(spec);
            for part in balance::parts(&self.balance) {
                rules::end(&mut batch, part, &spec, leases);
            }
        }

        let affects_any_vip = spec.vips.values().any(|lease| leases.binary_search(lease).is_ok());
        affects_any_vip && self.filter.change(batch).is_ok()
    }

    /// Writes the fence and the load balancing rules. Only a failure of the fence is an error. Rejected balancing rules
    /// are recorded in `rejected`, and not tried again until that is cleared.
    pub(super) fn write(
        &mut self,
        spec: &FenceSpec,
        balanced: Option<&Arc<BalancerSpec>>,
        terms: &Terms,
    ) -> Result<(), NetfilterError> {
        let now = ClockReading::now();
        let rejected = self.rejected.as_ref().map(|rejected| &rejected.spec);
        let balanced = if balanced == rejected { None } else { balanced };

        // An unchanged fence needs only new deadlines. If that fails, its tables are rebuilt below.
        if let Some(options) = self.options_if_installed(spec) {
            let mut batch = Batch::new();
            rules::write_deadlines(&mut batch, &self.name, spec, terms, options.fence_hook, now);
            self.add_balancer(&mut batch, spec, balanced, terms, now);
            if self.filter.change(batch).is_ok() {
                self.balanced = balanced.cloned();
                return Ok(());
            }
        }

        self.replace_fence(spec, terms, now)?;

        // Use a separate transaction, so that rejected load balancing rules cannot break the fence.
        self.balanced = None;
        let Some(wanted) = balanced else { return Ok(()) };
        self.replace_balancer(spec, wanted, terms, now);
        Ok(())
    }

    /// Writes the load balancing rules alone, and records them in `balanced`, or in `rejected` if that fails.
    fn replace_balancer(
        &mut self,
        spec: &FenceSpec,
        wanted: &Arc<BalancerSpec>,
        terms: &Terms,
        now: ClockReading,
    ) {
        let mut batch = Batch::new();
        self.add_balancer(&mut batch, spec, Some(wanted), terms, now);

        let mut result = self.filter.change(batch);
        if result.as_ref().is_err_and(|error| error.errno() == Some(libc::EMSGSIZE)) {
            result = self.write_balancer_in_parts(spec, wanted, terms, now);
        }
        match result {
            Ok(()) => self.balanced = Some(Arc::clone(wanted)),
            Err(error) => {
                let reason = self.explain(&error);
                self.rejected = Some(RejectedBalancer { spec: Arc::clone(wanted), reason });
            }
        }
    }

    /// Writes rules that exceed the socket's buffer in several transactions. A copy balances while the tables are
    /// incomplete: without a NAT chain, the kernel would reset even the open connections.
    fn write_balancer_in_parts(
        &self,
        spec: &FenceSpec,
        wanted: &Arc<BalancerSpec>,
        terms: &Terms,
        now: ClockReading,
    ) -> Result<(), NetfilterError> {
        let copy = copy_name(&self.balance);

        let mut batch = Batch::new();
        let owned = false;
        balance::replace_all(
            &mut batch,
            &copy,
            (wanted, &wanted.restrict(spec)),
            terms,
            owned,
            now,
        );
        batch.allow_split();
        self.add_balancer(&mut batch, spec, Some(wanted), terms, now);
        let result = batch.into_parts().into_iter().try_for_each(|part| self.filter.change(part));

        let mut removal = Batch::new();
        balance::remove(&mut removal, &copy);
        result.and(self.filter.change(removal))
    }

    /// Names the kernel modules whose absence has caused an error, if any.
    fn explain(&self, error: &NetfilterError) -> String {
        let missing = self.missing_modules.get_or_init(|| self.filter.missing_nat_modules());
        if missing.is_empty() {
            return error.to_string();
        }
        format!("these kernel modules are missing: {}", missing.join(", "))
    }

    /// Replaces the fence tables, using the best options that the kernel supports.
    fn replace_fence(
        &mut self,
        spec: &FenceSpec,
        terms: &Terms,
        now: ClockReading,
    ) -> Result<(), NetfilterError> {
        // Try the known options first: the tables may merely have been removed by `nft flush ruleset`.
        let known = self.installed.take().map(|installed| installed.options);

        let mut first_error = None;
        for options in known.into_iter().chain(options_by_preference()) {
            let batch = rules::replace_all(&self.name, spec, terms, options, now);
            match self.filter.change(batch) {
                Ok(()) => {
                    self.installed = Some(InstalledFence { spec: spec.clone(), options });
                    return Ok(());
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }
        first_error.map_or(Ok(()), Err)
    }

    /// Adds the load balancing rules to the batch, or only their deadlines if the rules are unchanged.
    fn add_balancer(
        &self,
        batch: &mut Batch,
        spec: &FenceSpec,
        balanced: Option<&Arc<BalancerSpec>>,
        terms: &Terms,
        now: ClockReading,
    ) {
        let Some(wanted) = balanced else { return };
        let is_unchanged = self.balanced.as_ref() == Some(wanted);
        let owned = self.installed.as_ref().is_some_and(|installed| installed.options.owned);

        let guard_table = guard::name(&self.name);
        let has_same_guard =
            self.balanced.as_ref().is_some_and(|old| is_unchanged || old.guard == wanted.guard);
        if !has_same_guard {
            wanted.guard.write(batch, &guard_table, owned);
        }
        wanted.guard.refresh(batch, &guard_table, spec.lifetime);

        let spec = &wanted.restrict(spec);
        if wanted.is_empty() {
            if !is_unchanged {
                balance::remove(batch, &self.balance);
            }
        } else if is_unchanged {
            balance::write_deadlines(batch, &self.balance, (wanted, spec), terms, now);
        } else {
            balance::replace_all(batch, &self.balance, (wanted, spec), terms, owned, now);
        }
    }

    pub(super) fn remove(&mut self) -> Result<(), NetfilterError> {
        self.installed = None;
        remove(&self.filter, &self.name, &self.balance).map(drop)
    }
}

/// The fence options to try, best first.
fn options_by_preference() -> impl Iterator<Item = FenceOptions> {
    let hooks: &[FenceHook] = if is_hook_forced("output") {
        &[FenceHook::Output]
    } else {
        &[FenceHook::Egress, FenceHook::Output]
    };
    hooks.iter().flat_map(|&fence_hook| {
        [FenceOptions { fence_hook, owned: true }, FenceOptions { fence_hook, owned: false }]
    })
}
