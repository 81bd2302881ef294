//! The plan, as a function of the view and of the verdicts on connections. No I/O.
//!
//! The view gives a baseline, which says what to probe. The verdicts then take failing backends and paths out of it.

use std::sync::Arc;

use crate::config::{LoadBalancer, TransportAddr};
use crate::connections::{Inputs, Verdicts};
use crate::plan::{self, Desired, PreviousPlan};
use crate::view::View;

pub(in crate::agent) struct Planner {
    /// The last baseline, whose unchanged parts the next one reuses.
    baseline: Option<Desired>,
    probe_inputs: Arc<Inputs>,
}

impl Planner {
    pub(in crate::agent) fn new(probe_inputs: Arc<Inputs>) -> Self {
        Self { baseline: None, probe_inputs }
    }

    pub(in crate::agent) fn has_planned(&self) -> bool {
        self.baseline.is_some()
    }

    pub(in crate::agent) fn probe_inputs(&self) -> Arc<Inputs> {
        Arc::clone(&self.probe_inputs)
    }

    /// Computes the desired state of the host for `view`, reusing the unchanged parts of the last plan.
    ///
    /// The baseline assumes that all backends work, and says what the connection monitor must probe. The monitor's
    /// `verdicts` then take the failing backends and paths out of it.
    pub(super) fn plan(&mut self, view: &View, last_view: &View, verdicts: &Verdicts) -> Desired {
        let last = self.baseline.as_ref().map(|desired| PreviousPlan { view: last_view, desired });
        let baseline = plan::replan(view, last);
        self.probe_inputs = Arc::new(self.probe_inputs.updated(view, &baseline.dataplane));

        let mut desired = baseline.clone();
        desired.dataplane.frontends = verdicts.apply(&self.probe_inputs);

        self.baseline = Some(baseline);
        desired
    }

    /// The fast path for changes of Service endpoints: updates only the `changed` ports in the last `view` and
    /// `desired` plan. Returns `false`, and changes nothing, if a full plan is needed.
    pub(in crate::agent) fn update_endpoints(
        &mut self,
        changed: &[(TransportAddr, Arc<LoadBalancer>)],
        verdicts: &Verdicts,
        view: &mut View,
        desired: &mut Desired,
    ) -> bool {
        let Some(baseline) = &mut self.baseline else { return false };

        // An old or new backend without a known next hop needs a full plan.
        for (port, new) in changed {
            if let Some(old) = view.ports.get(port)
                && !plan::have_next_hops(view, &old.backends)
            {
                return false;
            }
            if !plan::have_next_hops(view, &new.backends) {
                return false;
            }
        }

        // The baseline is the plan as if all backends worked. Patch it in place, unless the change affects other parts
        // of the plan.
        let is_baseline_updated = plan::follow(view, baseline, changed);
        if !is_baseline_updated {
            return false;
        }

        view.ports.extend(changed.iter().cloned());

        // Give the connection monitor the baseline's frontends to probe. The desired frontends are those same ones,
        // without the backends that its verdicts show to be failing.
        self.probe_inputs = Arc::new(self.probe_inputs.updated(view, &baseline.dataplane));
        desired.dataplane.frontends = verdicts.apply(&self.probe_inputs);
        true
    }
}
