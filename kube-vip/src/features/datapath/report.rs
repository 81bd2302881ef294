//! The path of each Service in the status and the metrics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::features::interface::Sample;
use crate::status::columns::{Cell, Style, Table};
use crate::status::{DataPlaneKind, Report, Status};
use crate::text::words::abridge;

const MAX_NAMES: usize = 3;

/// From the fastest to the slowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Path {
    Fast,
    Netfilter,
    Proxy,
}

impl Path {
    fn name(self) -> &'static str {
        match self {
            Self::Fast => "fast",
            Self::Netfilter => "netfilter",
            Self::Proxy => "proxy",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Choice {
    pub(super) path: Path,
    pub(super) reason: String,
    /// Only some clients take the path.
    #[serde(rename = "partial", default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_partial: bool,
}

impl Choice {
    pub(super) fn new(path: Path, reason: String) -> Self {
        Self { path, reason, is_partial: false }
    }
}

/// By the name of the Service or load balancer. The others take the fast path, since nothing speaks against it.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Choices(pub(super) BTreeMap<String, Choice>);

impl Report for Choices {
    const FIELD: &str = "datapaths";
}

/// Appends the table of datapaths to the output of `kube-vip status`. Services with the same path and reason share a
/// row.
pub(super) fn render(out: &mut String, status: &Status, style: Style) {
    let Choices(choices) = Choices::of(status);

    let mut groups: BTreeMap<Choice, Vec<String>> = BTreeMap::new();
    for (name, choice) in choices {
        // The table of Services already says which ones are left wholly to the service proxy.
        if choice.path != Path::Proxy || choice.is_partial {
            groups.entry(choice).or_default().push(name);
        }
    }

    let mut table = Table::new(&["DATAPATH", "USED BY", "REASON"]);
    for (choice, names) in groups {
        let names = abridge(&names, if style.wide { usize::MAX } else { MAX_NAMES });
        table.row([
            Cell::plain(choice.path.name()),
            Cell::plain(names),
            Cell::plain(choice.reason),
        ]);
    }
    table.print(out, style);
}

/// The series of the metric `kube_vip_service_datapath`: one for each Service with an address, labelled with the path
/// that delivers its packets.
pub(super) fn samples(status: &Status) -> Vec<Sample> {
    // These are the Services whose path has a particular reason. All others take the default path.
    let Choices(paths_by_service) = Choices::of(status);
    let uses_ebpf = status
        .data_plane
        .as_ref()
        .is_some_and(|data_plane| data_plane.kind == DataPlaneKind::Programs);

    // The fast path is that of the eBPF programs. Without them, the service proxy delivers the packets.
    let default_path = if uses_ebpf { Path::Fast } else { Path::Proxy };

    let mut samples = Vec::new();
    for service in status.services.iter().filter(|service| !service.addresses.is_empty()) {
        let choice = paths_by_service.get(&format!("{}/{}", service.namespace, service.name));
        let path = choice.map_or(default_path, |choice| choice.path).name();
        let labels = [service.namespace.as_str(), &service.name, path];
        samples.push((labels.map(str::to_owned).into(), 1.0));
    }
    samples
}
