//! Validates the configuration against a snapshot of the host's interfaces.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::config::{
    Config, ConfigError, HttpBalancer, Peer, Problem, Test, Trust, Vip, is_link_local,
};
use crate::linux::root_owned;
use crate::linux::tls::check_ca_file;
use crate::text::quote;
use crate::view::{Link, Mac};

/// The interface to which kube-proxy in IPVS mode assigns every Service address, on every node.
const KUBE_IPVS: &str = "kube-ipvs0";

/// Validates the host-dependent settings and returns all problems in one error. VIPs left by a killed agent are
/// accepted.
pub(crate) fn check_host(
    config: &Config,
    links: &BTreeMap<String, Link>,
) -> Result<(), ConfigError> {
    let mut validator = Validator { config, links, problems: Vec::new() };
    validator.check_interface();
    validator.check_uplinks();
    validator.check_vips();
    validator.check_local_peer();
    validator.check_balancer_files();
    validator.check_routes();
    for message in super::vrrp::errors(config, links) {
        validator.add_problem("vrrp", message);
    }

    let problems = validator.problems;
    if problems.is_empty() { Ok(()) } else { Err(ConfigError::new("", problems)) }
}

struct Validator<'a> {
    config: &'a Config,
    links: &'a BTreeMap<String, Link>,
    problems: Vec<Problem>,
}

impl Validator<'_> {
    fn add_problem(&mut self, path: &str, message: String) {
        self.problems.push(Problem { origin: None, line: None, path: path.to_owned(), message });
    }

    /// Checks that the main interface exists, has a MAC address, and can carry each of its VIPs.
    fn check_interface(&mut self) {
        let Self { config, links, .. } = *self;
        let name = &config.interface;
        let Some(link) = links.get(name) else {
            self.add_problem("interface", missing_interface(name, links));
            return;
        };

        if let Some(message) = missing_mac_error(name, link, links) {
            self.add_problem("interface", message);
        }
        for (address, _) in config.vips.iter().filter(|(_, vip)| is_on_main_interface(vip)) {
            if let Some(message) = vip_error_on_main_interface(*address, name, config, link) {
                self.add_problem("vip", message);
            }
        }
    }

    /// Checks that each additional uplink exists, and has a MAC address unless it is a device without Ethernet headers.
    fn check_uplinks(&mut self) {
        let Self { config, links, .. } = *self;
        for name in &config.uplinks {
            let message = match links.get(name) {
                None => Some(missing_interface(name, links)),
                Some(link) if link.lacks_ethernet => None,
                Some(link) => missing_mac_error(name, link, links),
            };
            if let Some(message) = message {
                self.add_problem("uplinks", message);
            }
        }
    }

    /// Checks that no VIP of the main interface is assigned to another one, and that no routed VIP is an ordinary
    /// address of this host.
    fn check_vips(&mut self) {
        let Self { config, links, .. } = *self;
        for (address, vip) in config.vips.iter() {
            if is_on_main_interface(vip)
                && vip.macvlan.is_none()
                && let Some(message) = other_interface_conflict(*address, &config.interface, links)
            {
                self.add_problem("vip", message);
            }
        }

        for (address, _) in config.vips.iter().filter(|(_, vip)| vip.is_routed()) {
            if let Some(message) = host_address_conflict(*address, config, links) {
                self.add_problem("vip", message);
            }
        }
    }

    /// Checks that this host has all the addresses that the configuration gives for it.
    fn check_local_peer(&mut self) {
        let Self { config, links, .. } = *self;
        for address in &config.local_peer.addresses {
            if !links.values().any(|link| has_address(link, *address)) {
                self.add_problem(
                    "localPeer.address",
                    non_local_address_error(*address, config, links),
                );
            }
        }
    }

    /// Checks the programs and CA files that load balancers name.
    fn check_balancer_files(&mut self) {
        let config = self.config;
        for (name, check) in config.health_checks() {
            if let Some(Test::Command(command)) = check.test()
                && let Err(error) = root_owned::program(&command.program)
            {
                self.add_problem(
                    "loadBalancers",
                    format!("healthCheck.command of {name:?}: {error}"),
                );
            }
            if let Some(Trust::CaFile(file)) = check.trust()
                && let Err(error) = check_ca_file(file)
            {
                self.add_problem(
                    "loadBalancers",
                    format!("healthCheck.caFile of {name:?}: {error}"),
                );
            }
        }

        for HttpBalancer { name, trust, .. } in &config.http_balancers {
            if let Some(Trust::CaFile(file)) = trust
                && let Err(error) = check_ca_file(file)
            {
                self.add_problem("loadBalancers", format!("caFile of {name:?}: {error}"));
            }
        }
    }

    /// Checks that the interfaces which the configured routes name exist.
    fn check_routes(&mut self) {
        let Self { config, links, .. } = *self;
        for name in config.features.host.routes.iter().filter_map(|route| route.interface.as_ref())
        {
            if !links.contains_key(super::primary_name(name, links).unwrap_or(name)) {
                self.add_problem("routes", missing_interface(name, links));
            }
        }
    }
}

/// Whether a VIP lives on the configuration's main interface, because it names no other one and is not routed. Only the
/// VIPs of Services name their own interface, and those are validated with their Service.
fn is_on_main_interface(vip: &Vip) -> bool {
    vip.interface.is_none() && !vip.is_routed()
}

fn has_address(link: &Link, address: IpAddr) -> bool {
    link.addresses.iter().any(|net| net.addr() == address)
}

pub(crate) fn missing_interface(name: &str, links: &BTreeMap<String, Link>) -> String {
    let usable = format_list(ethernet_interfaces(links));
    format!("interface {} does not exist; this host has {usable}", quote(name))
}

fn ethernet_interfaces(links: &BTreeMap<String, Link>) -> impl Iterator<Item = String> {
    links.iter().filter(|(_, link)| link.mac != Mac::default()).map(|(name, _)| name.clone())
}

/// The error message if `link` has no MAC address, and so cannot carry a VIP.
pub(super) fn missing_mac_error(
    name: &str,
    link: &Link,
    links: &BTreeMap<String, Link>,
) -> Option<String> {
    if link.mac != Mac::default() {
        return None;
    }

    let loopback =
        !link.addresses.is_empty() && link.addresses.iter().all(|net| net.addr().is_loopback());
    let what = if loopback { "is the loopback" } else { "has no hardware address" };
    let usable = format_list(ethernet_interfaces(links));
    Some(format!("interface {name:?} {what} and cannot carry a VIP; this host has {usable}"))
}

/// Returns an error message if `vip` cannot be assigned on this host: it is already in use as an ordinary address or on
/// another interface, or the main interface lacks an address of its IP version.
pub(crate) fn vip_error(
    vip: IpAddr,
    config: &Config,
    links: &BTreeMap<String, Link>,
) -> Option<String> {
    if config.vips.get(&vip).is_some_and(Vip::is_routed) {
        return host_address_conflict(vip, config, links);
    }
    let Some(interface) = config.interface_of(&vip) else {
        // This host has no interface for the VIP, so any that has the address is a conflict.
        let no_interface = "";
        return other_interface_conflict(vip, no_interface, links);
    };

    let error = match links.get(interface) {
        Some(link) if *interface == config.interface => {
            vip_error_on_main_interface(vip, interface, config, link)
        }
        // An interface that only carries Services' VIPs needs no address, because replies follow the host's routes.
        Some(link) => host_address_conflict_on(vip, interface, link),
        None => None,
    };
    if error.is_some() {
        return error;
    }

    // A VIP from DHCP may be on another link for now: the agent will move it to its macvlan, or delete that link.
    if config.vips.macvlan(&vip).is_some() {
        return None;
    }
    other_interface_conflict(vip, interface, links)
}

/// Returns an error message if `vip` cannot be assigned to the configuration's main interface, `link`: it is an
/// ordinary address of that link, or the link has no address of its own in the VIP's IP version.
fn vip_error_on_main_interface(
    vip: IpAddr,
    name: &str,
    config: &Config,
    link: &Link,
) -> Option<String> {
    if let Some(message) = host_address_conflict_on(vip, name, link) {
        return Some(message);
    }

    let mut of_family = link.addresses.iter().filter(|net| net.addr().is_ipv4() == vip.is_ipv4());
    if of_family.any(|net| is_own_address(net, config)) {
        return None;
    }

    let family = if vip.is_ipv4() { "IPv4" } else { "IPv6" };
    Some(format!(
        "cannot assign {vip} to {name}, which has no {family} address of its own; add one, or \
         remove the VIP"
    ))
}

/// Whether `net` is a regular address of the host: not loopback, not IPv4 link-local, and not one of the configured
/// VIPs.
fn is_own_address(net: &IpNet, config: &Config) -> bool {
    let address = net.addr();
    let is_ipv4_link_local = matches!(address, IpAddr::V4(v4) if v4.is_link_local());
    // Ignore VIPs that are already assigned, which are always /32 or /128.
    let is_vip = is_single_address(net) && config.vips.contains(&address);
    !address.is_loopback() && !is_ipv4_link_local && !is_vip
}

/// Returns an error message if any interface has the routed `vip` with a subnet, which makes it one of the host's own
/// addresses. A /32 or /128 is no conflict, because that is how VIPs are assigned.
fn host_address_conflict(
    vip: IpAddr,
    config: &Config,
    links: &BTreeMap<String, Link>,
) -> Option<String> {
    // Go kube-vip leaves the VIP on its WireGuard device, with the network's prefix. So those devices are ignored in
    // WireGuard mode.
    let is_ignored = |link: &Link| config.wireguard.is_some() && link.kind == "wireguard";
    let mut links = links.iter().filter(|(_, link)| !is_ignored(link));
    links.find_map(|(name, link)| host_address_conflict_on(vip, name, link))
}

/// Returns an error message if `link` has `vip` as an ordinary address with a subnet. A /32 or /128 is no conflict,
/// because that is how VIPs are assigned.
fn host_address_conflict_on(vip: IpAddr, name: &str, link: &Link) -> Option<String> {
    let own = link.addresses.iter().find(|net| net.addr() == vip && !is_single_address(net))?;
    Some(format!(
        "{vip} is an ordinary address of {name} ({own}); choose an unused address or, if keepalived \
         holds this one, stop keepalived first"
    ))
}

fn is_single_address(net: &IpNet) -> bool {
    net.prefix_len() == net.max_prefix_len()
}

/// Returns an error message if `vip` is already assigned to an interface other than `interface`. The device of
/// kube-proxy's IPVS mode is exempt, because it has every Service's address.
fn other_interface_conflict(
    vip: IpAddr,
    interface: &str,
    links: &BTreeMap<String, Link>,
) -> Option<String> {
    let (name, _) = links
        .iter()
        .find(|(name, link)| *name != interface && *name != KUBE_IPVS && has_address(link, vip))?;
    Some(format!(
        "{vip} is already assigned to interface {name}; remove it (ip address del {vip} dev \
         {name}), or set `interface: {name}`"
    ))
}

/// Builds the error message for a `localPeer` address that this host does not have. It lists the addresses that the
/// host does have.
fn non_local_address_error(
    address: IpAddr,
    config: &Config,
    links: &BTreeMap<String, Link>,
) -> String {
    let host_addresses = links
        .values()
        .flat_map(|link| &link.addresses)
        .map(IpNet::addr)
        .filter(|own| !own.is_loopback() && !is_link_local(*own) && !config.vips.contains(own))
        .map(|own| own.to_string());
    let host_addresses = format_list(host_addresses);

    // The usual cause is a configuration file copied from another host.
    let matching_peer = config.remote_peers.iter().find(|peer| {
        peer.addresses.iter().any(|address| links.values().any(|link| has_address(link, *address)))
    });
    let hint = match matching_peer {
        Some(Peer { id, .. }) => {
            format!("; this host matches {id:?} in remotePeers, so set that entry as localPeer")
        }
        None => String::new(),
    };
    format!("{address} is not an address of this host, which has {host_addresses}{hint}")
}

/// Joins `words` with commas, truncating long lists.
fn format_list(words: impl Iterator<Item = String>) -> String {
    const SHOWN: usize = 8;
    let words: Vec<String> = words.collect();
    match words.len() {
        0 => "none".into(),
        n if n > SHOWN => format!("{} and {} more", words[..SHOWN].join(", "), n - SHOWN),
        _ => words.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::link;

    const FILE: &str = "localPeer: {id: a, address: '10.0.0.1,fd00::1'}\n\
                        interface: eth0\nvip: 10.0.0.100,fd00::100\n";

    fn verdict(file: &str, links: &[(&str, Link)]) -> Result<(), String> {
        let config = Config::parse(file, "test", "host").expect("valid");
        let mut all = BTreeMap::from([("lo".to_owned(), link(0, &["127.0.0.1/8", "::1/128"]))]);
        all.extend(links.iter().map(|(name, link)| ((*name).to_owned(), link.clone())));
        check_host(&config, &all).map_err(|error| error.to_string())
    }

    const OWN: [&str; 3] = ["10.0.0.1/24", "fd00::1/64", "fe80::1/64"];

    #[test]
    fn a_matching_host_passes() {
        assert_eq!(verdict(FILE, &[("eth0", link(1, &OWN))]), Ok(()));
    }

    #[test]
    fn link_local_is_enough_for_an_ipv6_vip() {
        let file = "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: fd00::100\n";
        assert_eq!(verdict(file, &[("eth0", link(1, &["10.0.0.1/24", "fe80::1/64"]))]), Ok(()));
    }

    #[test]
    fn a_vip_left_by_a_killed_agent_is_accepted() {
        let left = ["10.0.0.1/24", "fd00::1/64", "10.0.0.100/32", "fd00::100/128"];
        assert_eq!(verdict(FILE, &[("eth0", link(1, &left))]), Ok(()));
    }

    #[test]
    fn kube_proxy_may_hold_the_vip_too() {
        let ipvs = link(9, &["10.0.0.100/32"]);
        assert_eq!(verdict(FILE, &[("eth0", link(1, &OWN)), (KUBE_IPVS, ipvs)]), Ok(()));
    }

    #[test]
    fn mismatches_with_the_host_are_named() {
        type Case = (&'static str, Vec<(&'static str, Link)>, &'static str);
        let cases: [Case; 8] = [
            (
                FILE,
                vec![("eth1", link(1, &OWN)), ("wlan0", link(2, &[]))],
                "interface: interface \"eth0\" does not exist; this host has eth1, wlan0",
            ),
            (
                FILE,
                vec![("eth0", link(0, &OWN)), ("eth1", link(2, &[]))],
                "interface: interface \"eth0\" has no hardware address and cannot carry a VIP; \
                 this host has eth1",
            ),
            (
                "localPeer: {id: a, address: 10.0.0.1}\ninterface: lo\nloadBalancers: []\nvip: 10.0.0.9\n",
                vec![("eth0", link(1, &OWN))],
                "interface: interface \"lo\" is the loopback and cannot carry a VIP; \
                 this host has eth0 (and 1 more)",
            ),
            (
                FILE,
                vec![("eth0", link(1, &["10.0.0.1/24"])), ("eth1", link(2, &["fd00::1/64"]))],
                "vip: cannot assign fd00::100 to eth0, which has no IPv6 address of its own; \
                 add one, or remove the VIP",
            ),
            (
                FILE,
                vec![
                    ("eth0", link(1, &["fd00::1/64", "10.0.0.100/32"])),
                    ("eth1", link(2, &["10.0.0.1/24"])),
                ],
                "vip: cannot assign 10.0.0.100 to eth0, which has no IPv4 address of its own; \
                 add one, or remove the VIP",
            ),
            (
                FILE,
                vec![("eth0", link(1, &["10.0.0.7/24", "fd00::1/64"]))],
                "localPeer.address: 10.0.0.1 is not an address of this host, \
                 which has 10.0.0.7, fd00::1",
            ),
            (
                FILE,
                vec![("eth0", link(1, &OWN)), ("eth1", link(2, &["10.0.0.100/32"]))],
                "vip: 10.0.0.100 is already assigned to interface eth1; remove it (ip address \
                 del 10.0.0.100 dev eth1), or set `interface: eth1`",
            ),
            (
                FILE,
                vec![("eth0", link(1, &["10.0.0.1/24", "10.0.0.100/24", "fd00::1/64"]))],
                "vip: 10.0.0.100 is an ordinary address of eth0 (10.0.0.100/24); \
                 choose an unused address or, if keepalived holds this one, stop keepalived first",
            ),
        ];
        for (file, links, expected) in cases {
            assert_eq!(verdict(file, &links), Err(expected.to_owned()));
        }
    }

    #[test]
    fn each_uplink_must_exist() {
        let file = format!("{FILE}uplinks: [eth1, eth2]\n");
        let wrong = "uplinks: interface \"eth2\" does not exist; this host has eth0, eth1";
        let links = [("eth0", link(1, &OWN)), ("eth1", link(2, &[]))];
        assert_eq!(verdict(&file, &links), Err(wrong.to_owned()));
        let links = [("eth0", link(1, &OWN)), ("eth1", link(2, &[])), ("eth2", link(0, &[]))];
        assert_eq!(
            verdict(&file, &links),
            Err("uplinks: interface \"eth2\" has no hardware address and cannot carry a VIP; \
                 this host has eth0, eth1"
                .to_owned())
        );
    }

    #[test]
    fn a_file_copied_from_another_host_is_detected() {
        let file = "localPeer: {id: a, address: 10.0.0.1}\nremotePeers: [{id: b, address: 10.0.0.2}]\n\
                    interface: eth0\nvip: 10.0.0.100\n";
        let swapped = file.replace("10.0.0.1}", "10.0.0.3}");
        let expected = "localPeer.address: 10.0.0.3 is not an address of this host, which has \
                        10.0.0.2; this host matches \"b\" in remotePeers, so set that entry as localPeer";
        assert_eq!(verdict(&swapped, &[("eth0", link(1, &["10.0.0.2/24"]))]), Err(expected.into()));
    }
}
