//! Cuts a large status down to the entries that its tables may show, before it is sent.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt as _;
use serde::{Deserialize, Serialize};

use super::columns::{RowCount, SUMMARY_ROWS};
use super::model::{BackendState, BackendStatus, FrontendStatus, Status, VipStatus};
use super::services::ServiceStatus;
use super::stream::{LongStatus, Parts};

/// The entries that are kept from the start of a list; enough to have its table summarised.
const FIRST_ENTRIES: usize = 256;

/// The group, for [`shorten_list`], of the notable entries that need not be told apart.
const SHARED_GROUP: &str = "";

/// A status with all VIPs, but only some Services and frontends.
#[derive(Serialize, Deserialize)]
pub(crate) struct Brief {
    pub(crate) status: Status,
    #[serde(default)]
    pub(crate) omitted: Omitted,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Omitted {
    pub(super) services: RowCount,
    pub(super) frontends: RowCount,
}

impl Brief {
    pub(crate) fn whole(status: Status) -> Self {
        Self { status, omitted: Omitted::default() }
    }

    /// Cuts a long status down to what the summarised tables of `kube-vip status` need: all VIPs, the first Services
    /// and frontends, and a few later ones of interest. The others are only counted.
    pub(super) async fn of(status: LongStatus) -> Self {
        let LongStatus { head, vips, services, frontends } = status;
        let vips = vips.concat().await;
        let (services, omitted_services) = select_services(services, &vips).await;
        let (frontends, omitted_frontends) = select_frontends(frontends).await;

        Self {
            status: Status { vips, services, frontends, ..head },
            omitted: Omitted { services: omitted_services, frontends: omitted_frontends },
        }
    }
}

/// Shortens the list of Services for a summarised table. Also returns the number of table rows that the omitted
/// Services would have.
///
/// It keeps the first Services, and some for each kind of problem. It also keeps one Service for each of the first
/// [`SUMMARY_ROWS`] `vips`, because `kubectl vip` shows it beside that VIP.
async fn select_services(
    services: Parts<ServiceStatus>,
    vips: &[VipStatus],
) -> (Vec<ServiceStatus>, RowCount) {
    let mut vips_without_service: BTreeSet<_> =
        vips.iter().take(SUMMARY_ROWS).map(|vip| vip.address).collect();

    // The closure sorts the Services that are worth keeping into named groups. Each group keeps up to `SUMMARY_ROWS`.
    shorten_list(services, count_service_rows, |service| {
        let mut is_first_with_vip = false;
        for address in &service.addresses {
            is_first_with_vip |= vips_without_service.remove(address);
        }
        if is_first_with_vip {
            // These share one group, which has room for one Service per VIP.
            return Some(SHARED_GROUP.to_owned());
        }

        // Each kind of problem is a group of its own, so that a rare problem is kept too.
        let problem = service.troubles.first()?;
        Some(problem.reason.clone())
    })
    .await
}

/// Keeps the first frontends, and a few later ones that have a problem of any kind. Also returns the number of table
/// rows that the others would have.
async fn select_frontends(frontends: Parts<FrontendStatus>) -> (Vec<FrontendStatus>, RowCount) {
    // `shorten_list` keeps a few entries of each named group. All frontends with a problem share one.
    shorten_list(frontends, count_frontend_rows, |frontend| {
        has_problem(frontend).then(|| SHARED_GROUP.to_owned())
    })
    .await
}

/// A Service has a row for each address or each problem, whichever are more, and at least one.
fn count_service_rows(service: &ServiceStatus) -> RowCount {
    let problems = service.troubles.len();
    RowCount { all: problems.max(service.addresses.len()).max(1), problems }
}

/// A frontend has a row of its own, and one for each backend or for the note that it has none.
fn count_frontend_rows(frontend: &FrontendStatus) -> RowCount {
    let problems = frontend.backends.iter().filter(|backend| is_down(backend)).count();
    RowCount { all: 1 + frontend.backends.len().max(1), problems }
}

fn has_problem(frontend: &FrontendStatus) -> bool {
    frontend
        .backends
        .iter()
        .any(|backend| backend.connections.problem.is_some() || is_down(backend))
}

/// Whether a backend is not ready or unhealthy. The hosts' shared verdict (`agreed`) overrides the local health check.
fn is_down(backend: &BackendStatus) -> bool {
    let is_up = backend.health.as_ref().is_none_or(|health| backend.agreed.unwrap_or(health.up));
    backend.state == BackendState::NotReady || !is_up
}

/// Shortens a list that arrives in `parts`. It keeps the first [`FIRST_ENTRIES`] entries, and up to [`SUMMARY_ROWS`]
/// from each group of notable entries. Also returns how many table rows the omitted entries would have taken.
///
/// `group_of` names the group of a notable entry, such as its problem, and returns `None` for an ordinary one.
async fn shorten_list<T>(
    mut parts: Parts<T>,
    count_rows: fn(&T) -> RowCount,
    mut group_of: impl FnMut(&T) -> Option<String>,
) -> (Vec<T>, RowCount) {
    let mut kept = Vec::new();
    let mut omitted_rows = RowCount::default();
    let mut group_sizes = BTreeMap::new();

    while let Some(part) = parts.next().await {
        for entry in part {
            let mut fits_in_group = false;
            if let Some(group) = group_of(&entry) {
                let size = group_sizes.entry(group).or_insert(0);
                *size += 1;
                fits_in_group = *size <= SUMMARY_ROWS;
            }

            if fits_in_group || kept.len() < FIRST_ENTRIES {
                kept.push(entry);
            } else {
                omitted_rows += count_rows(&entry);
            }
        }
    }

    (kept, omitted_rows)
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::super::host::ServerReport;
    use super::super::model::tests::example;
    use super::super::table::{render, render_status};
    use super::super::{Code, HOST, ServiceProblem, Style};
    use super::*;

    fn parts<T: Clone + Send + 'static>(list: &[T]) -> Parts<T> {
        stream::iter(Vec::from_iter(list.chunks(128).map(<[T]>::to_vec))).boxed()
    }

    #[test]
    fn a_warning_is_printed_with_the_severity_of_its_condition() {
        let conditions = [
            Code::LinkDown.about(HOST, "no link"),
            Code::FirewallRuleBypassed.about(HOST, "a rule"),
        ];
        let warnings = ["no link", "a rule"].map(String::from).into();
        let status = Status { warnings, ..example() };

        let printed = render_status(
            &status,
            Omitted::default(),
            Some(&conditions),
            &ServerReport::default(),
            Style::default(),
        );
        assert!(printed.contains("error: no link\nwarning: a rule\n"), "{printed}");
    }

    #[tokio::test]
    async fn a_brief_status_prints_as_the_whole_one() {
        let mut whole = example();
        let service = whole.services[0].clone();
        let mut frontend = whole.frontends[0].clone();
        frontend.backends.truncate(1);
        (frontend.backends[0].state, frontend.backends[0].health) = (BackendState::Ready, None);
        let service = |number: usize| {
            let reason = if number == 2900 { "Rare" } else { "Common" };
            let problem = ServiceProblem { reason: reason.to_owned(), text: reason.to_owned() };
            let troubles = Vec::from_iter((number >= 1000).then_some(problem));
            ServiceStatus { name: format!("s{number}"), troubles, ..service.clone() }
        };
        (whole.services, whole.frontends) =
            ((0..3000).map(service).collect(), vec![frontend; 3000]);
        whole.frontends[2000].backends[0].state = BackendState::NotReady;
        let vips = parts(&whole.vips);
        let services = parts(&whole.services);
        let long =
            LongStatus { vips, services, frontends: parts(&whole.frontends), head: whole.clone() };
        let Brief { status, omitted } = Brief::of(long).await;
        assert!(status.services.len() < 300 && status.frontends.len() < 300);
        let printed =
            render_status(&status, omitted, None, &ServerReport::default(), Style::default());
        assert!(printed.contains("Rare"), "{printed}");
        assert_eq!(printed, render(&whole, Style::default()));
    }
}
