//! Builds the [`Status`] from the agent's state.

mod conditions;
mod frontends;
mod host_conditions;
mod lists;
mod overview;
mod parts;
mod peers;
mod quorum;
mod routing;
mod servers;
mod services;
mod snapshot;
mod vips;

use std::collections::{BTreeMap, BTreeSet};

pub(super) use self::conditions::add_conditions;
pub(super) use self::frontends::all_down_cause;
use self::frontends::{frontends, proxies};
pub(super) use self::host_conditions::HostConditions;
pub(super) use self::lists::services_not_listed;
pub(super) use self::overview::overview;
pub(super) use self::parts::{as_chunks_if_long, of_balancer, of_service};
pub(super) use self::peers::blocked_replies;
pub(super) use self::quorum::of_witness;
pub(super) use self::servers::server_report;
pub(super) use self::snapshot::{
    MAX_QUICK_CHANGES, Reader, SavedSnapshot, Snapshot, is_large_change,
};
use self::vips::{conflicts, vips};
use super::kubernetes::api;
use crate::agent::state::State;
use crate::config::LocalClients;
use crate::drivers::dataplane::{self, Attachment, Balancer, Egress, FenceMechanism, Ingress};
use crate::drivers::peers::Report;
use crate::features::Applied;
use crate::linux::process::{self, Usage};
use crate::plan;
use crate::status::{
    ClientsPath, ClientsStatus, Condition, ConfigStatus, DataPlaneKind, DataPlaneStatus,
    EgressMode, FenceStatus, FenceStrength, ProcessStatus, ReplicationHostStatus,
    ReplicationStatus, ReplyDeviceStatus, Status, TableStatus, UplinkStatus, XdpMode, version,
};

/// Builds the full status, reading counters from the kernel.
pub(super) fn of(snapshot: &Snapshot) -> Status {
    let planned = &snapshot.desired.dataplane;
    Status {
        vips: vips(snapshot, planned.vips.iter()),
        services: services::services(snapshot, snapshot.config.services.values()),
        frontends: frontends(snapshot, planned.frontends.iter()),
        ..snapshot.base_status()
    }
}

/// Builds the status without the lists that grow with the number of Services. If `selection` names some Services, the
/// optional features report only on those.
fn summary(
    state: &State,
    conditions: &HostConditions,
    selection: Option<&BTreeSet<String>>,
) -> Status {
    let mut status = without_features(state, conditions);
    let applied = Applied { selection, ..state.applied() };
    for feature in &state.drivers.features {
        feature.report(&applied, &mut status);
    }
    status
}

/// The host's warnings, and those of the optional features. If `selection` names some Services, the features report
/// only on those.
fn warnings(
    state: &State,
    conditions: &HostConditions,
    selection: Option<&BTreeSet<String>>,
) -> Vec<Condition> {
    let mut warnings = conditions.warnings();
    let applied = Applied { selection, ..state.applied() };
    for feature in &state.drivers.features {
        warnings.extend(feature.warnings(&applied));
    }
    warnings
}

/// Builds the core of the status. It lacks the optional features' reports, and the lists of VIPs, Services and
/// frontends.
fn without_features(state: &State, conditions: &HostConditions) -> Status {
    let config = &state.config;
    Status {
        instance: config.instance.clone(),
        version: version::FULL.to_owned(),
        host: config.local_peer.id.clone(),
        pid: std::process::id(),
        ready: conditions.is_ready(),
        config: ConfigStatus {
            path: state.config_path.display().to_string(),
            refused: state.refused.clone(),
        },
        uplinks: uplinks(state),
        data_plane: Some(data_plane(state)),
        fence: Some(fence(state)),
        reply_devices: reply_devices(state),
        clients: local_clients(state),
        peers: peers::peers(state),
        quorum: state.quorum.as_ref().map(quorum::status),
        vrrp: state.vrrp.clone(),
        replication: state.drivers.peers.as_ref().map(|peers| replication(state, peers.report())),
        kubernetes: state.api.as_ref().map(|server| api::status(server, state.cluster.as_ref())),
        process: Some(process(process::usage())),
        routing: routing::routing(state),
        proxies: proxies(state),
        failovers: state.owners.failovers.clone().into(),
        tables: tables(state),
        counters: counters(state),
        notices: conditions.notices(),
        ..Status::default()
    }
}

/// The active data plane and, unless it is eBPF, the reason.
fn data_plane(state: &State) -> DataPlaneStatus {
    let unavailable = state.drivers.dataplane.unavailable.clone();
    let (kind, reason) = match state.drivers.dataplane.balancer() {
        Balancer::Programs => (DataPlaneKind::Programs, None),
        Balancer::Rules => (DataPlaneKind::Nftables, unavailable),
        Balancer::Nobody(reason) => (DataPlaneKind::None, Some(reason)),
    };

    let remedy = if state.has_programs() { None } else { dataplane::remedy() };
    DataPlaneStatus { kind, reason, remedy }
}

/// The mechanism that ends this host's ownership if the agent hangs.
fn fence(state: &State) -> FenceStatus {
    // Convert the driver's type into that of the status.
    let mechanism = state.drivers.dataplane.strength(&state.config.interface);
    let strength = match mechanism {
        FenceMechanism::Programs => FenceStrength::Programs,
        FenceMechanism::Rules => FenceStrength::Nftables,
        // Here, ownership ends only when the address's lifetime expires. A foreign address, which was on the host
        // before the agent started, never expires.
        FenceMechanism::Lifetime if state.foreign_addresses.is_empty() => FenceStrength::Lifetime,
        FenceMechanism::Lifetime | FenceMechanism::None => FenceStrength::None,
    };
    FenceStatus { strength, reason: state.drivers.dataplane.nftables_error().map(str::to_owned) }
}

/// The status of each interface on which the applied plan receives VIP traffic.
fn uplinks(state: &State) -> Vec<UplinkStatus> {
    let attached: BTreeMap<_, _> = state.drivers.dataplane.attachments().collect();

    // Take the names from the last plan's configuration, which lists the main VIP interface first. `state.config` may
    // be newer than the applied plan.
    let names = state.view.config.interfaces();
    names
        .filter(|name| state.desired.dataplane.uplinks.contains_key(*name))
        .map(|name| hook_status(state, name, attached.get(name).copied()))
        .collect()
}

/// Reports how the eBPF programs are attached to the interface `name`, on ingress and on egress, or why they are not.
fn hook_status(state: &State, name: &str, attachment: Option<&Attachment>) -> UplinkStatus {
    let name = name.to_owned();
    let Some(Attachment { ingress, egress, reason, .. }) = attachment else {
        let reason = state.drivers.dataplane.unavailable.clone();
        return UplinkStatus { name, xdp: XdpMode::None, egress: EgressMode::None, reason };
    };

    let xdp = match ingress {
        Ingress::Native => XdpMode::Native,
        Ingress::Generic => XdpMode::Generic,
        Ingress::Tc => XdpMode::Tc,
        Ingress::None => XdpMode::None,
    };
    UplinkStatus { name, xdp, egress: egress_mode(*egress), reason: reason.clone() }
}

/// The status of the egress hook on each device, other than the uplinks, through which replies may leave.
fn reply_devices(state: &State) -> Vec<ReplyDeviceStatus> {
    let attached: BTreeMap<_, _> = state.drivers.dataplane.attachments().collect();

    let mut devices = Vec::new();
    for name in state.desired.dataplane.reply_devices.keys() {
        let UplinkStatus { name, egress, reason, .. } =
            hook_status(state, name, attached.get(name).copied());
        devices.push(ReplyDeviceStatus { name, egress, reason });
    }
    devices
}

fn egress_mode(egress: Egress) -> EgressMode {
    match egress {
        Egress::Tcx => EgressMode::Tcx,
        Egress::Clsact => EgressMode::Clsact,
        Egress::None => EgressMode::None,
    }
}

/// Reports how connections from this host's own processes reach a VIP: redirected (`Led`) to a backend by eBPF socket
/// hooks on a cgroup, or else through the VIP's owner.
fn local_clients(state: &State) -> ClientsStatus {
    let dataplane = &state.drivers.dataplane;
    let sockets = dataplane.sockets();
    let processes = match state.config.local_clients {
        LocalClients::Host => "host",
        LocalClients::All => "all",
        LocalClients::None => "none",
    };

    ClientsStatus {
        processes: processes.to_owned(),
        way: if sockets.cgroup().is_some() { ClientsPath::Led } else { ClientsPath::Owner },
        cgroup: sockets.cgroup().map(|path| path.display().to_string()),
        // Why the socket hooks are missing, or cover only some of the requested processes.
        reason: sockets.reason().map(str::to_owned).or_else(|| dataplane.unavailable.clone()),
    }
}

/// Builds the status of flow replication, with the progress towards each peer.
fn replication(state: &State, mut report: Report) -> ReplicationStatus {
    // In a large cluster, only hosts with client traffic send keepalives. The others cannot tell whether an idle peer
    // is connected, so they list only the peers with unsent updates (`behind`).
    let checks_all_peers_often = plan::Pace::of(&state.view).is_attentive();
    if !checks_all_peers_often {
        report.sent.retain(|_, progress| progress.behind > 0);
    }

    let hosts = report.sent.into_iter().map(|(id, progress)| ReplicationHostStatus {
        id,
        // Whether the peer is connected.
        reached: progress.reached,
        // The updates sent of NAT flows, and of local flows that hash to the peer.
        translations: progress.translations,
        strays: progress.strays,
        behind: progress.behind,
        // Whether a full resync is running.
        sweeping: progress.sweeping,
        lag_ms: progress.lag.as_millis() as u64,
    });

    ReplicationStatus {
        hosts: hosts.collect(),
        // The flow records that this host has received, and those that it has rejected.
        translations: report.translations,
        strays: report.strays,
        refused: report.refused,
        // The error of peer discovery.
        trouble: report.trouble,
    }
}

fn process(usage: Usage) -> ProcessStatus {
    ProcessStatus {
        cpu_seconds: usage.cpu,
        resident_bytes: usage.resident,
        virtual_bytes: usage.virtual_memory,
        open_files: usage.open_files,
        most_files: usage.most_files,
        started: usage.started,
    }
}

fn tables(state: &State) -> Vec<TableStatus> {
    let mut tables = Vec::new();
    for (name, (used, capacity)) in state.drivers.dataplane.usage() {
        tables.push(TableStatus { name: name.to_owned(), used, capacity });
    }
    tables
}

/// The counters that are not zero.
fn counters(state: &State) -> BTreeMap<String, u64> {
    let mut counters = BTreeMap::new();
    for (reason, packets) in state.drivers.dataplane.reasons() {
        counters.insert(reason.name().to_owned(), packets);
    }

    let evicted = state.drivers.dataplane.evicted_flows();
    if evicted > 0 {
        counters.insert(Status::FLOWS_EVICTED.to_owned(), evicted);
    }
    counters
}
