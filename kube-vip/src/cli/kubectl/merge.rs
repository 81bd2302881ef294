//! Merges the answers of several agents.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::cli::doctor::Report;
use crate::features;
use crate::status::columns::{Cell, Table, not_ready, ready};
use crate::status::{Code, Condition, DataPlaneKind, Status, Style};
use crate::text::words::abridge;

/// The agents that one finding names.
const MAX_NAMES: usize = 5;

type Statuses = BTreeMap<String, Status>;

/// Collects what the agents say about the owner of each VIP, as a map from VIP to owner to the hosts that name this
/// owner.
fn owner_claims(statuses: &Statuses) -> BTreeMap<IpAddr, BTreeMap<&str, Vec<&str>>> {
    let mut claims: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
    for status in statuses.values() {
        for vip in &status.vips {
            let owner = match &vip.route {
                Some(route) if route.everyone => "all nodes",
                _ if vip.owned => &status.host,
                _ => vip.owner.as_deref().unwrap_or("no owner"),
            };
            let owners = claims.entry(vip.address).or_default();
            owners.entry(owner).or_default().push(status.host.as_str());
        }
    }
    claims
}

/// A finding for each VIP about whose owner the agents disagree.
pub(super) fn disagreements(statuses: &Statuses) -> Vec<Condition> {
    let mut found = Vec::new();
    for (vip, owners) in owner_claims(statuses).into_iter().filter(|(_, owners)| owners.len() > 1) {
        let claims: Vec<_> = owners
            .iter()
            .map(|(owner, hosts)| format!("{owner} according to {}", abridge(hosts, MAX_NAMES)))
            .collect();
        found.push(Code::OwnersDisagree.condition(
            vip,
            format!("nodes disagree about the owner of {vip}: {}", claims.join("; ")),
            "repeat this, in case of a failover; if it persists, give all agents the same election settings",
        ));
    }
    found
}

pub(super) fn unready(statuses: &Statuses) -> impl Iterator<Item = Condition> {
    let unready = statuses.iter().filter(|(_, status)| !status.ready);
    unready.map(|(agent, _)| Code::AgentNotReady.about(agent, format!("{agent} is not ready")))
}

/// Merges the findings of all agents. One that several agents report is listed once, with their names.
pub(super) fn findings(reports: BTreeMap<String, Report>) -> impl Iterator<Item = Condition> {
    let mut reporters: BTreeMap<Condition, Vec<String>> = BTreeMap::new();
    for (agent, report) in reports {
        for finding in report.findings {
            reporters.entry(finding).or_default().push(agent.clone());
        }
    }

    reporters.into_iter().map(|(finding, agents)| Condition {
        message: format!("{} (on {})", finding.message, abridge(&agents, MAX_NAMES)),
        ..finding
    })
}

/// For each Service, the distinct ways in which its nodes forward it. They are read from the labels of the metric
/// `kube_vip_service_datapath`, as computed from each status.
fn datapaths(statuses: &Statuses) -> BTreeMap<String, Vec<String>> {
    let mut gauges = features::ALL.iter().flat_map(|feature| (feature.gauges)());
    let Some(gauge) = gauges.find(|gauge| gauge.name == "kube_vip_service_datapath") else {
        return BTreeMap::new();
    };

    let mut datapaths: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (labels, _) in statuses.values().flat_map(gauge.series) {
        let [namespace, name, path] = &labels[..] else { continue };
        let paths = datapaths.entry(format!("{namespace}/{name}")).or_default();
        if !paths.contains(path) {
            paths.push(path.clone());
        }
    }
    datapaths
}

pub(super) fn tables(statuses: &Statuses, style: Style) -> String {
    let mut text = String::new();
    agent_table(statuses).print(&mut text, style);
    vip_table(statuses).print(&mut text, style);
    text
}

/// A table with one row for each agent.
fn agent_table(statuses: &Statuses) -> Table {
    let mut table = Table::new(&["NODE/POD", "VERSION", "STATE", "DATA PLANE", "OWNED VIPS"]);
    for (agent, status) in statuses {
        let owned_vips = status.vips.iter().filter(|vip| vip.owned).count();
        table.row([
            Cell::plain(agent),
            Cell::plain(&status.version),
            if status.ready { ready("ready") } else { not_ready("not ready") },
            Cell::plain(data_plane_name(status).unwrap_or("-")),
            Cell::right(&owned_vips),
        ]);
    }
    table
}

fn data_plane_name(status: &Status) -> Option<&'static str> {
    let active = status.data_plane.as_ref()?.kind;
    let (name, _) = DataPlaneKind::ALL.into_iter().find(|(_, kind)| *kind == active)?;
    Some(name)
}

/// A table with one row for each VIP. If the agents disagree about its owner, all candidates are listed.
fn vip_table(statuses: &Statuses) -> Table {
    let mut services_by_vip = BTreeMap::new();
    for service in statuses.values().flat_map(|status| &status.services) {
        for vip in &service.addresses {
            services_by_vip.insert(*vip, service);
        }
    }

    let datapaths = datapaths(statuses);
    let mut table = Table::new(&["VIP", "OWNER", "SERVICE", "DATAPATH"]);
    for (vip, owners) in owner_claims(statuses) {
        let owners = Vec::from_iter(owners.into_keys()).join(" or ");
        let service = match services_by_vip.get(&vip) {
            Some(service) => format!("{}/{}", service.namespace, service.name),
            None => "-".to_owned(),
        };
        let paths = datapaths.get(&service).map_or("-".to_owned(), |paths| paths.join(", "));
        table.row([vip.to_string(), owners, service, paths].map(Cell::plain));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vip_shows_the_datapath_of_its_service() {
        let vips = serde_json::json!([{ "address": "10.0.0.1", "owned": true, "held": true, "interface": "eth0" }]);
        let services = serde_json::json!([{
            "namespace": "default", "name": "web", "addresses": ["10.0.0.1"], "ports": [],
            "policy": "Cluster", "pods": {}, "packets": 0, "troubles": [],
        }]);
        let status = Status {
            vips: serde_json::from_value(vips).unwrap(),
            services: serde_json::from_value(services).unwrap(),
            ..Status::default()
        };

        let text = tables(&[("a".to_owned(), status)].into(), Style::default());
        assert!(text.contains("DATAPATH") && text.contains("proxy"), "{text}");
    }

    #[test]
    fn an_unready_agent_is_an_error() {
        let statuses = [("a", true), ("b", false)]
            .map(|(name, ready)| (name.to_owned(), Status { ready, ..Status::default() }));
        let found: Vec<_> = unready(&statuses.into()).collect();
        assert_eq!(found, [Code::AgentNotReady.about("b", "b is not ready")]);
    }

    #[test]
    fn a_disagreement_names_both_sides() {
        let status = |(host, owner): (&str, &str)| {
            let vips = serde_json::json!([{ "address": "10.0.0.1", "owned": host == owner, "owner": owner, "held": false, "interface": "eth0" }]);
            (
                host.to_owned(),
                Status {
                    host: host.to_owned(),
                    vips: serde_json::from_value(vips).unwrap(),
                    ..Status::default()
                },
            )
        };
        assert_eq!(disagreements(&[("a", "a"), ("b", "a")].map(status).into()), []);
        let found = disagreements(&[("a", "a"), ("b", "a"), ("c", "c")].map(status).into());
        assert!(
            found[0].message.ends_with("10.0.0.1: a according to a, b; c according to c"),
            "{found:?}"
        );
    }

    #[test]
    fn a_shared_problem_is_listed_once() {
        let report = |agent: &str| {
            (
                agent.to_owned(),
                Report {
                    steps: Vec::new(),
                    findings: vec![Code::NoOwner.condition("", "denied", "fix")],
                },
            )
        };
        assert_eq!(
            findings(["a", "b"].map(report).into()).collect::<Vec<_>>(),
            [Code::NoOwner.condition("", "denied (on a, b)", "fix")]
        );
    }
}
