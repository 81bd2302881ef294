//! Adds the settings of `--bgp` and `--table` to a node's configuration.

use std::sync::{Arc, Mutex, PoisonError};

use kube_vip_bgp::{Attributes, Community};
use kube_vip_kubernetes::services::{Service, boolean};

use super::control_plane::NAME;
use super::watches::Snapshot;
use super::{pools, routers};
use crate::config::{
    Config, ConfigError, Holding, PortRange, Problem, Router, Routing, RoutingTable,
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
pub(super) struct SecretRouters(Mutex<Vec<Router>>);

/// Adds the routing configuration, if there are routes. `device` is `vip_interface` if that is not an uplink.
///
/// # Errors
/// `bgp_routerinterface` has no IPv4 address.
pub(super) fn add(
    config: &mut Config,
    manager: &Manager,
    device: Option<&String>,
    (known, links): (&Snapshot<'_>, &Links),
    secret: &SecretRouters,
) -> Result<(), ConfigError> {
    Arc::make_mut(&mut config.features).is_mixed = manager.mode == Mode::Arp && may_route(manager);
    if !manager.mode.is_routed()
        && manager.bgp.is_none()
        && known.policy.definitions.peers.is_empty()
    {
        return Ok(());
    }
    let mut peerings = Vec::new();
    if let Some(bgp) = &manager.bgp {
        let speaker = routers::speaker(bgp, &config.local_peer, links).map_err(|message| {
            let path = "bgp_routerinterface".to_owned();
            ConfigError::new(NAME, vec![Problem { origin: None, line: None, path, message }])
        })?;
        let of_secret = secret.read(bgp, known, &mut config.notices);
        let (found, notice) = routers::peerings(bgp, &speaker, &of_secret, known.own_node);
        peerings = found;
        config.notices.extend(notice);
    }
    for new in pools::routes::peerings(known.policy, &config.local_peer) {
        if !peerings.iter().any(|it| it.router.is_at(&new.router)) {
            peerings.push(new);
        }
    }
    let drain = known.own_node.and_then(|node| node.annotations.get(DRAIN));
    if let Some(text) = drain.filter(|text| boolean(text).is_none()) {
        config
            .notices
            .push(format!("this Node's annotation {DRAIN}: {} is not true or false", quote(text)));
    }
    config.routing = Some(Routing {
        peerings,
        table: manager.table.clone().map(|table| RoutingTable { device: device.cloned(), ..table }),
        drained: drain.and_then(|text| boolean(text)) == Some(true),
        awaits_hosts: known.awaits_nodes,
        global_scope: manager.global_scope,
    });
    config.nat_ports =
        Some(if manager.services.is_some() { SERVICES_PORTS } else { CONTROL_PLANE_PORTS });
    Ok(())
}

/// Whether the agent announces routes, or may come to.
pub(super) fn may_route(manager: &Manager) -> bool {
    manager.mode.is_routed()
        || manager.bgp.is_some()
        || manager.services.as_ref().is_some_and(|it| it.metallb.is_some())
}

impl SecretRouters {
    fn read(&self, bgp: &Bgp, known: &Snapshot<'_>, notices: &mut Vec<String>) -> Vec<Router> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((name, values)) = bgp.secret.as_ref().zip(known.secret) {
            let bytes = values.and_then(|values| values.0.get(PEERS));
            let bytes = bytes.ok_or_else(|| vec![format!("not found, or has no key {PEERS}")]);
            let text = bytes
                .and_then(|bytes| decode(bytes).ok_or_else(|| vec!["invalid UTF-8".to_owned()]));
            match text.and_then(|text| settings::routers(&text, bgp.other_family)) {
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

/// The device that control-plane VIPs are assigned to. As in Go kube-vip, this is `vip_interface`, which defaults to
/// `lo` in routed modes.
pub(super) fn control_plane_vip_device(manager: &Manager, device: Option<&String>) -> Holding {
    match device {
        _ if !manager.mode.is_routed() => Holding::Interface,
        Some(name) => Holding::Device(name.into()),
        None if manager.interface.is_some() || manager.attaches => Holding::Interface,
        None => Holding::Device("lo".into()),
    }
}

/// The device that routed Service VIPs are assigned to. As in Go kube-vip, they are not assigned by default, since
/// that would expose the node's own ports on each of them.
pub(super) fn service_vip_device(manager: &Manager, device: Option<&String>) -> Holding {
    let has_interface = manager.services.as_ref().is_some_and(|it| it.interface.is_some());
    match device.filter(|_| !has_interface) {
        _ if may_route(manager) && !manager.attaches => Holding::Nowhere,
        Some(name) => Holding::Device(name.into()),
        None => Holding::Interface,
    }
}

/// Parses a Service's BGP attribute annotations. Invalid ones are ignored and returned as warnings.
pub(super) fn attributes(service: &Service) -> (Attributes, Vec<ServiceCondition>) {
    let mut conditions = Vec::new();
    let mut refuse = |name: &str, why: String| {
        let text = format!("the annotation kube-vip.io/{name} is ignored: {why}");
        conditions.push(ServiceCondition::new("AnnotationUnclear", text));
    };
    let [local_pref, med] = ["bgp-local-pref", "bgp-med"].map(|name| {
        let text = service.annotations.get(name)?;
        let why = || format!("{} is not a number from 0 to {}", quote(text), u32::MAX);
        text.trim().parse().map_err(|_| refuse(name, why())).ok()
    });
    let communities =
        Community::list(service.annotations.get("bgp-communities").unwrap_or_default());
    let communities = communities.map_err(|why| refuse("bgp-communities", why)).unwrap_or_default();
    (Attributes { communities, local_pref, med }, conditions)
}
