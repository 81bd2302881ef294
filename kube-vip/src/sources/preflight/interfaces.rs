//! Resolves each VIP's interface: the first uplink, unless its Service or the settings specify another.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::links::{missing_interface, missing_mac_error};
use crate::config::{
    Config, LinkGroups, ServiceCondition, ServicesByName, VipInterface, Vlan, is_network,
};
use crate::view::Link;

/// Replaces alternative interface names (altnames) in the configuration with primary names. An additional uplink that
/// turns out to be the main interface is removed.
pub(crate) fn use_primary_names(config: &mut Config, links: &BTreeMap<String, Link>) {
    config.vips.set_interfaces(|_, interface| match interface {
        VipInterface::Named(name) => Some(VipInterface::Named(to_primary_name(name, links))),
        other => Some(other.clone()),
    });

    config.interface = to_primary_name(&config.interface, links);
    let uplinks = config.uplinks.iter().map(|name| to_primary_name(name, links));
    config.uplinks = uplinks.filter(|name| *name != config.interface).collect();
}

/// The primary name of the interface if `name` is an altname, and otherwise `name` itself.
fn to_primary_name(name: &str, links: &BTreeMap<String, Link>) -> String {
    primary_name(name, links).map_or(name, String::as_str).to_owned()
}

/// Copies each uplink of the configuration `before` into `config`, provided that its interface still exists. The VLAN
/// links that this agent has created are left out.
///
/// All uplinks use the same eBPF hook, XDP or TC. Removing one could change that choice, and the programs on the others
/// would have to be reattached.
pub(crate) fn keep_uplinks(config: &mut Config, before: &Config, links: &BTreeMap<String, Link>) {
    // A VLAN link that this agent has created is deleted with its last Service.
    let own_vlan_group = LinkGroups::of(&config.instance).vlan;
    for name in &before.uplinks {
        let is_permanent = links.get(name).is_some_and(|link| link.group != own_vlan_group);
        if is_permanent && !config.uplinks.contains(name) {
            config.uplinks.push(name.clone());
        }
    }
}

/// Replaces the interface that each Service VIP requests (by name, as a VLAN or automatically) with an actual interface
/// of this host, and adds that to the uplinks.
///
/// If there is none, the VIP's interface is marked as missing, and its Services get an error condition.
pub(crate) fn find_vip_interfaces(config: &mut Config, links: &BTreeMap<String, Link>) {
    let macvlan_group = LinkGroups::of(&config.instance).macvlan;
    config.vips.set_interfaces(|vip, wanted| {
        let found = match wanted {
            VipInterface::Named(name) => match config.network.vlans.get(name) {
                Some(vlan) => check_vlan(name, vlan, links),
                None => check_named_interface(vip, name, links, macvlan_group),
            },
            VipInterface::Auto => find_by_subnet(vip, links, None),
            VipInterface::OneOf(names) => find_by_subnet(vip, links, Some(names)),
            VipInterface::Missing => return None,
        };

        // A VIP without an interface of its own (`None`) is on the main interface.
        match found {
            Ok(name) if name == config.interface => None,
            Ok(name) => {
                if !config.uplinks.contains(&name) {
                    config.uplinks.push(name.clone());
                }
                Some(VipInterface::Named(name))
            }
            Err(condition) => {
                add_condition(&mut config.services, vip, &condition);
                Some(VipInterface::Missing)
            }
        }
    });
}

/// Adds an error `condition` to each Service that has `vip`.
fn add_condition(services: &mut ServicesByName, vip: IpAddr, condition: &ServiceCondition) {
    for service in services.values_mut() {
        if service.vips.contains(&vip) {
            Arc::make_mut(service).troubles.push(condition.clone());
        }
    }
}

/// The primary name of the interface that has the altname `name`.
pub(crate) fn primary_name<'a>(
    name: &str,
    links: &'a BTreeMap<String, Link>,
) -> Option<&'a String> {
    if links.contains_key(name) {
        return None;
    }
    let (primary, _) =
        links.iter().find(|(_, link)| link.other_names.iter().any(|other| other == name))?;
    Some(primary)
}

fn not_on_this_node(text: String) -> ServiceCondition {
    ServiceCondition::new("NotOnThisNode", text)
}

/// Returns `name` if that link exists and is the requested VLAN of its parent. Otherwise returns the condition to
/// report on the Service.
fn check_vlan(
    name: &str,
    Vlan { parent, id, .. }: &Vlan,
    links: &BTreeMap<String, Link>,
) -> Result<String, ServiceCondition> {
    let Some(parent_link) = links.get(primary_name(parent, links).unwrap_or(parent)) else {
        let cause = missing_interface(parent, links);
        return Err(not_on_this_node(format!("cannot create {name}: {cause}")));
    };

    match links.get(name) {
        None => Err(ServiceCondition {
            reason: "LinkPending",
            text: format!("waiting for {name} to be created"),
            waits: true,
        }),
        Some(link) if link.vlan == Some(*id) && link.parent == Some(parent_link.index) => {
            Ok(name.to_owned())
        }
        Some(_) => Err(not_on_this_node(format!(
            "{name} exists, but is not VLAN {id} of {parent}; rename or delete it"
        ))),
    }
}

/// Returns `name` if that link exists and can carry `vip`. Otherwise returns the condition to report on the Service.
///
/// `macvlan_group` is the link group of the macvlans that this agent creates for DHCP Services, which cannot be used.
fn check_named_interface(
    vip: IpAddr,
    name: &str,
    links: &BTreeMap<String, Link>,
    macvlan_group: u32,
) -> Result<String, ServiceCondition> {
    if links.get(name).is_some_and(|link| link.group == macvlan_group) {
        return Err(not_on_this_node(format!(
            "{name} is the macvlan of a DHCP Service; name the interface below it"
        )));
    }

    let error = match links.get(name) {
        None => Some(missing_interface(name, links)),
        Some(link) => missing_mac_error(name, link, links),
    };
    match error {
        Some(error) => Err(not_on_this_node(format!("cannot assign {vip} on this node: {error}"))),
        None => Ok(name.to_owned()),
    }
}

/// Returns the interface whose subnet contains `vip`, preferring the longest prefix. If `allowed` is given, only those
/// interfaces count. The error lists the subnets that are available.
fn find_by_subnet(
    vip: IpAddr,
    links: &BTreeMap<String, Link>,
    allowed: Option<&[String]>,
) -> Result<String, ServiceCondition> {
    let subnets = links
        .iter()
        .filter(|(name, _)| allowed.is_none_or(|allowed| allowed.contains(name)))
        .flat_map(|(name, link)| link.addresses.iter().map(move |net| (name, net)))
        .filter(|(_, net)| is_network(net));

    let containing = subnets.clone().filter(|(_, net)| net.contains(&vip));
    if let Some((name, _)) = containing.max_by_key(|(_, net)| net.prefix_len()) {
        return Ok(name.clone());
    }

    let of_family = subnets.filter(|(_, net)| net.addr().is_ipv4() == vip.is_ipv4());
    let available: Vec<String> =
        of_family.map(|(name, net)| format!("{name} {}", net.trunc())).collect();
    let available = if available.is_empty() { "none".to_owned() } else { available.join(", ") };
    Err(not_on_this_node(format!(
        "no Service interface of this node has a subnet that contains {vip} (subnets: \
         {available}); use an address in one of them, or set the annotation \
         kube-vip.io/serviceInterface"
    )))
}

#[cfg(test)]
mod tests {
    use kube_vip_kubernetes::services::Name;

    use super::*;
    use crate::config::{Service, Vip};
    use crate::testing::link;

    /// Interfaces with subnets, plus loopback, link-local and /32 addresses that must not match.
    fn links() -> BTreeMap<String, Link> {
        let links = [
            ("lo", link(0, &["127.0.0.1/8", "::1/128"])),
            ("eth0", link(1, &["10.0.0.1/24", "fd00::1/64", "fe80::1/64"])),
            ("eth1", link(2, &["10.1.0.1/16", "10.2.0.9/32", "169.254.1.1/16"])),
            ("eth2", link(3, &["10.1.2.1/24"])),
        ];
        links.map(|(name, link)| (name.to_owned(), link)).into()
    }

    /// Resolves the interface of `vip`, and returns the configuration with the interface name or error.
    fn place(vip: &str, wanted: &str) -> (Config, Result<String, String>) {
        let text = "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.9\n";
        let mut config = Config::parse(text, "test", "a").unwrap();
        let vip: IpAddr = vip.parse().unwrap();
        config.vips.insert(vip, Vip { interface: VipInterface::read(wanted), ..Vip::default() });
        config.add_service(Arc::new(Service {
            name: Name { namespace: "shop".into(), name: "web".into() },
            uid: "".into(),
            policy: Default::default(),
            vips: vec![vip],
            ports: Vec::new(),
            last_owner: None,
            true_status: None,
            troubles: Vec::new(),
        }));
        find_vip_interfaces(&mut config, &links());
        let condition =
            config.services.values().next().unwrap().troubles.first().map(|it| it.text.clone());
        let found = config.interface_of(&vip).cloned().ok_or_else(|| condition.clone().unwrap());
        assert_eq!(found.is_err(), condition.is_some());
        (config, found)
    }

    #[test]
    fn a_vip_uses_the_named_interface_or_the_one_on_its_subnet() {
        for (vip, wanted, expected, uplinks) in [
            ("10.1.0.9", "", "eth0", &[][..]),
            ("10.1.0.9", "eth0", "eth0", &[]),
            ("10.0.0.8", "auto", "eth0", &[]),
            ("fd00::8", "auto", "eth0", &[]),
            ("192.0.2.1", "eth1", "eth1", &["eth1"]),
            ("10.1.0.9", " auto ", "eth1", &["eth1"]),
            ("10.1.2.9", "auto", "eth2", &["eth2"]),
        ] {
            let (config, found) = place(vip, wanted);
            assert_eq!(found.as_deref(), Ok(expected), "{vip} {wanted}");
            assert_eq!(config.uplinks, uplinks, "{vip} {wanted}");
        }
    }

    #[test]
    fn an_address_without_an_interface_lists_the_candidates() {
        for (vip, wanted, expected) in [
            (
                "10.1.0.9",
                "eth9",
                "interface \"eth9\" does not exist; this host has eth0, eth1, eth2",
            ),
            ("10.1.0.9", "lo", "interface \"lo\" is the loopback"),
            (
                "10.2.0.9",
                "auto",
                "(subnets: eth0 10.0.0.0/24, eth1 10.1.0.0/16, eth2 10.1.2.0/24); use an address",
            ),
            ("fd01::9", "auto", "(subnets: eth0 fd00::/64); use"),
        ] {
            let (config, found) = place(vip, wanted);
            let why = found.unwrap_err();
            assert!(why.contains(vip) && why.contains(expected), "{why}");
            assert!(config.uplinks.is_empty() && config.vips.len() == 2, "others may own it");
        }
    }

    #[test]
    fn interface_altnames_are_accepted() {
        let mut links = links();
        links.get_mut("eth1").unwrap().other_names.push("lan-of-the-second-floor".to_owned());
        let text = "localPeer: {id: a, address: 10.0.0.1}\ninterface: lan-of-the-second-floor\n\
                    uplinks: [eth0, eth1]\nvip: 10.1.0.9\n";
        let mut config = Config::parse(text, "test", "a").unwrap();
        let vip = "10.1.0.8".parse().unwrap();
        let named = |name: &str| Vip { interface: VipInterface::read(name), ..Vip::default() };
        config.vips.insert(vip, named("lan-of-the-second-floor"));
        use_primary_names(&mut config, &links);
        assert_eq!((&*config.interface, &config.uplinks[..]), ("eth1", &["eth0".to_owned()][..]));
        assert_eq!(config.vips.get(&vip), Some(&named("eth1")));
    }
}
