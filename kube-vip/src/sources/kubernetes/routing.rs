//! Adds the settings of `--bgp` and `--table` to a node's configuration.

use std::sync::Arc;

use kube_vip_bgp::{Attributes, Community};
use kube_vip_kubernetes::secrets::Values;
use kube_vip_kubernetes::services::{Service, boolean};
use parking_lot::Mutex;

use super::control_plane::NAME;
use super::watches::Snapshot;
use super::{pools, routers};
use crate::config::{
    Config, ConfigError, Holding, Peering, PortRange, Problem, Router, Routing, RoutingTable,
    ServiceCondition,
};
use crate::settings::{self, Bgp, Manager, Mode};
use crate::sources::links::Links;
use crate::text::{decode, quote};

/// The Node annotation that withdraws the node's routes.
const DRAIN: &str = "kube-vip.io/drain";

/// The Secret key that lists the BGP routers.
const PEERS: &str = "peers";

/// NAT source ports, above the default ephemeral range (32768 to 60999). The ranges are disjoint because a node often
/// runs one agent for the control plane and one for Services.
const CONTROL_PLANE_PORTS: PortRange = PortRange { first: 61000, last: 61999 };
const SERVICES_PORTS: PortRange = PortRange { first: 62000, last: 65535 };

/// The last valid router list from the Secret.
#[derive(Default)]
pub(super) struct SecretRouters {
    last: Mutex<Vec<Router>>,
}

/// Adds the settings for announcing VIPs by routes to `config`: the BGP sessions, the kernel routing table, and the
/// source ports for NAT. If the agent announces no routes, this only records whether it may mix ARP and BGP.
///
/// `address_device` is a configured device, such as `lo`, that holds addresses but carries no traffic.
///
/// # Errors
/// `bgp_routerinterface` has no IPv4 address.
pub(super) fn add(
    config: &mut Config,
    manager: &Manager,
    address_device: Option<&String>,
    snapshot: &Snapshot<'_>,
    links: &Links,
    secret: &SecretRouters,
) -> Result<(), ConfigError> {
    // Even in ARP mode, the addresses of some pools may be announced by BGP.
    let may_mix_arp_and_bgp = manager.mode == Mode::Arp && may_route(manager);
    Arc::make_mut(&mut config.features).is_mixed = may_mix_arp_and_bgp;

    let has_metallb_peers = !snapshot.policy.definitions.peers.is_empty();
    let announces_routes = manager.mode.is_routed() || manager.bgp.is_some() || has_metallb_peers;
    if !announces_routes {
        return Ok(());
    }

    // The sessions from kube-vip's settings take precedence over those from MetalLB's resources.
    let mut peerings = match &manager.bgp {
        Some(bgp) => configured_peerings(config, bgp, snapshot, links, secret)?,
        None => Vec::new(),
    };
    for peering in pools::routes::peerings(snapshot.policy, &config.local_peer) {
        routers::add_if_new(&mut peerings, peering);
    }

    let table = manager
        .table
        .clone()
        .map(|table| RoutingTable { device: address_device.cloned(), ..table });
    config.routing = Some(Routing {
        peerings,
        table,
        drained: read_drain_annotation(snapshot, &mut config.notices),
        // Routes must wait until the Nodes are listed, because until then this host's load-balancing tables may differ
        // from the others'.
        awaits_hosts: snapshot.awaits_nodes,
        // Whether VIPs on `lo` get global instead of host scope.
        global_scope: manager.global_scope,
    });

    // A node often runs one agent for the control plane and one for Services, whose NAT ports must not overlap.
    config.nat_ports =
        Some(if manager.services.is_some() { SERVICES_PORTS } else { CONTROL_PLANE_PORTS });
    Ok(())
}

/// Returns the BGP sessions with the routers in kube-vip's settings, in the Secret, and in this Node's annotations. An
/// invalid Secret or annotation only adds a notice to `config`, but a missing router ID is an error.
fn configured_peerings(
    config: &mut Config,
    bgp: &Bgp,
    snapshot: &Snapshot<'_>,
    links: &Links,
    secret: &SecretRouters,
) -> Result<Vec<Peering>, ConfigError> {
    let speaker = routers::speaker(bgp, &config.local_peer, links).map_err(|message| {
        let path = "bgp_routerinterface".to_owned();
        ConfigError::new(NAME, vec![Problem { origin: None, line: None, path, message }])
    })?;

    let from_secret = secret.refresh(bgp, snapshot, &mut config.notices);
    let (peerings, notice) = routers::peerings(bgp, &speaker, &from_secret, snapshot.own_node);
    config.notices.extend(notice);
    Ok(peerings)
}

/// Whether this Node's annotation `kube-vip.io/drain` tells it to withdraw its routes. An invalid value counts as
/// false, and adds a notice.
fn read_drain_annotation(snapshot: &Snapshot<'_>, notices: &mut Vec<String>) -> bool {
    let Some(node) = snapshot.own_node else { return false };
    let Some(text) = node.annotations.get(DRAIN) else { return false };

    let Some(is_drained) = boolean(text) else {
        notices
            .push(format!("this Node's annotation {DRAIN}: {} is not true or false", quote(text)));
        return false;
    };
    is_drained
}

/// Whether the agent announces routes, or may start to do so while it runs. The latter applies if it reads MetalLB's
/// resources, which can define BGP peers at any time.
pub(super) fn may_route(manager: &Manager) -> bool {
    manager.mode.is_routed()
        || manager.bgp.is_some()
        || manager.services.as_ref().is_some_and(|services| services.metallb.is_some())
}

impl SecretRouters {
    /// Parses the BGP routers in the Secret, remembers them and returns them. If the Secret is invalid, adds a notice
    /// and returns the last valid routers instead.
    fn refresh(
        &self,
        bgp: &Bgp,
        snapshot: &Snapshot<'_>,
        notices: &mut Vec<String>,
    ) -> Vec<Router> {
        let mut last = self.last.lock();

        if let Some(name) = &bgp.secret
            && let Some(values) = snapshot.secret
        {
            match parse_secret(values, bgp) {
                Ok(routers) => *last = routers,
                Err(problems) => notices.push(format!(
                    "Secret {name} (bgp_secretname): {}; keeping the previous routers",
                    problems.join("; ")
                )),
            }
        }
        last.clone()
    }
}

/// Parses the list of BGP routers in a Secret. `secret` is `None` if it does not exist. The error lists all problems.
fn parse_secret(secret: Option<&Values>, bgp: &Bgp) -> Result<Vec<Router>, Vec<String>> {
    let Some(bytes) = secret.and_then(|Values(values)| values.get(PEERS)) else {
        return Err(vec![format!("not found, or has no key {PEERS}")]);
    };
    let text = decode(bytes).map_err(|error| vec![error.to_string()])?;

    settings::routers(&text, bgp.other_family)
}

/// Returns the device that control-plane VIPs are assigned to: the interface that carries their traffic
/// (`Holding::Interface`), or a device such as `lo` that carries none (`Holding::Device`).
///
/// In routed modes, the setting `vip_interface` decides. If it names a device like `lo`, that is passed as
/// `address_device`. If it is unset, the default is `lo`, as in Go kube-vip.
pub(super) fn control_plane_vip_device(
    manager: &Manager,
    address_device: Option<&String>,
) -> Holding {
    if !manager.mode.is_routed() {
        return Holding::Interface;
    }

    // `attaches` is the setting that assigns BGP-announced VIPs to the interface too.
    match address_device {
        Some(name) => Holding::Device(name.into()),
        None if manager.interface.is_some() || manager.attaches => Holding::Interface,
        None => Holding::Device("lo".into()),
    }
}

/// Returns the device that routed Service VIPs are assigned to, if any.
///
/// An assigned VIP exposes the node's own ports. So as in Go kube-vip, routed VIPs are assigned only if the user asks
/// for it (`manager.attaches`). `address_device` is set if `vip_interface` names a device such as `lo`, which only
/// holds addresses.
pub(super) fn service_vip_device(manager: &Manager, address_device: Option<&String>) -> Holding {
    if may_route(manager) && !manager.attaches {
        return Holding::Nowhere;
    }

    // For Services, `vip_servicesinterface` takes precedence over `vip_interface`.
    let has_services_interface =
        manager.services.as_ref().is_some_and(|services| services.interface.is_some());
    match address_device {
        Some(name) if !has_services_interface => Holding::Device(name.into()),
        _ => Holding::Interface,
    }
}

/// Parses a Service's BGP attribute annotations. Invalid ones are ignored and returned as warnings.
pub(super) fn attributes(service: &Service) -> (Attributes, Vec<ServiceCondition>) {
    let mut warnings = Vec::new();
    let local_pref = read_number(service, "bgp-local-pref", &mut warnings);
    let med = read_number(service, "bgp-med", &mut warnings);

    let text = service.annotations.get("bgp-communities").unwrap_or_default();
    let communities = match Community::list(text) {
        Ok(communities) => communities,
        Err(why) => {
            warnings.push(ignored_annotation("bgp-communities", &why));
            Vec::new()
        }
    };

    (Attributes { communities, local_pref, med }, warnings)
}

fn read_number(service: &Service, name: &str, warnings: &mut Vec<ServiceCondition>) -> Option<u32> {
    let text = service.annotations.get(name)?;
    let Ok(number) = text.trim().parse() else {
        let why = format!("{} is not a number from 0 to {}", quote(text), u32::MAX);
        warnings.push(ignored_annotation(name, &why));
        return None;
    };
    Some(number)
}

fn ignored_annotation(name: &str, why: &str) -> ServiceCondition {
    let text = format!("the annotation kube-vip.io/{name} is ignored: {why}");
    ServiceCondition::new("AnnotationUnclear", text)
}
