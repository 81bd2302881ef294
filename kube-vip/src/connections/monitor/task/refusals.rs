//! Probes the backends whose refusals are withheld, and lists the frontends that withhold none.

use kube_vip_common::handshake::Handshakes;
use tokio::time::Instant;
use tracing::debug;

use super::Task;
use crate::connections::Verdicts;
use crate::connections::counts::Behaviour;

impl Task {
    /// Requests urgent probes of the backends that have refused a connection whose reset the eBPF programs then
    /// dropped.
    ///
    /// Such a client retransmits its SYN after a second, and the backend should be excluded by then.
    pub(super) fn probe_refusing_backends(&mut self, reading: &[(u32, Handshakes)]) {
        let Some(counters) = &self.counters else { return };
        let ids = self.refusals.update_counts(reading);
        let backends = ids.into_iter().filter_map(|id| counters.backend(id));
        let behaviours = backends.map(|backend| (backend, Behaviour::ResetDropped)).collect();
        self.request_probes(&behaviours);
    }

    /// Updates the eBPF map `NO_RETRY`, which lists the frontends whose clients get a backend's refusal at once.
    ///
    /// Normally the programs drop ("withhold") the reset, so that the client retries and reaches another backend. If
    /// the refusing backend stays in use, however, the retry is refused too, and the client has waited for nothing.
    pub(super) fn update_frontends_without_retry(&mut self, verdicts: &Verdicts, now: Instant) {
        let Some(counters) = &self.counters else { return };
        let refusing_backends_in_use =
            self.schedule.refusing().filter(|target| !verdicts.is_excluded(*target));
        let frontends = self.refusals.update_refusing(refusing_backends_in_use, now);
        if self.no_retry_map_contents.as_ref() == Some(&frontends) {
            return;
        }

        // After a failure, the map's contents count as unknown, so that the next call writes them again.
        self.no_retry_map_contents = match counters.set_no_retry(&frontends) {
            Ok(()) => Some(frontends),
            Err(error) => {
                debug!(%error, "failed to update the frontends that withhold no refusals");
                None
            }
        };
    }
}
