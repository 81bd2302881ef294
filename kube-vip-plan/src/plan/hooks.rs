//! Chooses between native XDP and TC ingress for the uplinks.

use std::collections::BTreeMap;

use super::Uplink;
use crate::config::XdpMode;
use crate::view::Link;

type Links = BTreeMap<String, Link>;

/// Drivers that take an XDP program by reconfiguring their queues, without renegotiating the link.
const NATIVE_DRIVERS: [&str; 3] = ["virtio_net", "mlx5_core", "ice"];

/// Drivers that misbehave for as long as an XDP program is attached (Linux 6.12).
const HARMFUL_DRIVERS: [(&str, &str); 3] = [
    ("igc", "resets the link whenever the XDP program is replaced"),
    ("vif", "drops large frames under XDP, and may not run the program at all"),
    ("vmxnet3", "resets the link for XDP, and some versions then send oversized frames"),
];

/// Network plugins that manage the XDP hook of the host's interfaces, by the prefixes of their own devices.
const XDP_MANAGERS: [(&str, &[&str]); 2] = [
    ("Calico", &["cali", "vxlan.calico", "vxlan-v6.calico", "wireguard.cali", "bpfin.cali"]),
    ("Cilium", &["cilium_"]),
];

/// The deepest stack of devices (`MAX_NEST_DEV`, include/linux/netdevice.h).
const MAX_NESTING: usize = 8;

/// Why an uplink does not use XDP.
struct Obstacle {
    reason: String,
    /// An attached native program may stay, since only attaching and detaching are risky.
    allows_attached_program: bool,
}

impl From<String> for Obstacle {
    fn from(reason: String) -> Self {
        Self { reason, allows_attached_program: false }
    }
}

/// Chooses the ingress hook of each named uplink. All get the configured `mode`, unless one has an obstacle to XDP;
/// then all get TC. A result of [`XdpMode::Auto`] means that native XDP is to be tried.
pub fn choose_hooks<'a>(
    mode: XdpMode,
    names: impl IntoIterator<Item = &'a String>,
    links: &Links,
) -> BTreeMap<String, Uplink> {
    let uplinks: Vec<_> = names.into_iter().filter_map(|name| links.get_key_value(name)).collect();

    let obstacles = find_obstacles(mode, &uplinks, links);
    // Some obstacles only forbid attaching or detaching XDP, such as a driver that may reset the link then. If all are
    // of that kind, a native program that an earlier agent has attached may stay, although the plan says TC.
    let may_keep_native = obstacles.values().all(|obstacle| obstacle.allows_attached_program);

    let mut planned = BTreeMap::new();
    for &(name, link) in &uplinks {
        let tc_reason = reason_for_tc(name, &obstacles);
        let must_use_tc = tc_reason.is_some();

        let uplink = Uplink {
            // Another uplink, such as a VLAN, is stacked on this one.
            has_upper_uplink: upper_uplink(link, &uplinks, links).is_some(),
            index: link.index,
            mac: link.mac,
            xdp: if must_use_tc { XdpMode::Tc } else { mode },
            keeps_native: must_use_tc && may_keep_native,
            reason: tc_reason,
            ports: bond_ports(link, links).map(|port| port.index).collect(),
            lacks_ethernet: link.lacks_ethernet,
            macvlan_vips: Vec::new(),
            virtual_macs: BTreeMap::new(),
        };
        planned.insert(name.clone(), uplink);
    }
    planned
}

/// Explains why the uplink `name` must use TC instead of XDP: it has an obstacle to XDP itself, or another uplink has.
/// Returns `None` if there are no obstacles.
fn reason_for_tc(name: &String, obstacles: &BTreeMap<&String, Obstacle>) -> Option<String> {
    if let Some(obstacle) = obstacles.get(name) {
        return Some(obstacle.reason.clone());
    }

    let other_uplink = obstacles.keys().next()?;
    Some(shares_tc_with(other_uplink))
}

/// Finds what keeps each of the `uplinks` from using XDP in the configured `mode`, by the uplink's name. Uplinks that
/// can use XDP have no entry.
fn find_obstacles<'a>(
    mode: XdpMode,
    uplinks: &[(&'a String, &Link)],
    links: &Links,
) -> BTreeMap<&'a String, Obstacle> {
    let mut obstacles = BTreeMap::new();
    for &(name, link) in uplinks {
        let upper = upper_uplink(link, uplinks, links);
        if let Some(obstacle) = uplink_obstacle(mode, link, upper, links) {
            obstacles.insert(name, obstacle);
        }
    }
    obstacles
}

/// The name of an uplink that is stacked on `link`.
fn upper_uplink<'a>(
    link: &Link,
    uplinks: &[(&'a String, &Link)],
    links: &Links,
) -> Option<&'a str> {
    let (name, _) = uplinks.iter().find(|(_, uplink)| is_above(uplink, link, links))?;
    Some(name)
}

/// Explains why the uplink `link` cannot use XDP in the configured `mode`. Returns `None` if it can, or if the mode
/// does not ask for XDP. `upper` names another uplink that is stacked on this one.
fn uplink_obstacle(
    mode: XdpMode,
    link: &Link,
    upper: Option<&str>,
    links: &Links,
) -> Option<Obstacle> {
    if matches!(mode, XdpMode::Tc | XdpMode::None) {
        return None;
    }

    // The kernel refuses XDP on both a device and one above it (net/core/dev.c, `dev_xdp_attach`).
    if let Some(upper) = upper {
        return Some(format!("uplink {upper} is stacked on it, and XDP cannot serve both").into());
    }
    if link.lacks_ethernet {
        return Some("XDP needs an Ethernet header".to_owned().into());
    }

    // An explicit mode overrules the remaining obstacles.
    if mode != XdpMode::Auto {
        return None;
    }
    xdp_manager_obstacle(links).or_else(|| device_obstacle(link, links))
}

/// Returns the message that explains why an uplink uses TC although only the uplink `other` needs to. Most drivers drop
/// the frames that native XDP redirects to them, unless they run an XDP program themselves.
pub fn shares_tc_with(other: &str) -> String {
    format!("{other} uses TC, and could lose frames that XDP redirects to it")
}

/// Looks for another product that manages the XDP hook on this host, and returns it as an obstacle to using XDP. Such a
/// product is recognised by the names of the interfaces that it creates.
fn xdp_manager_obstacle(links: &Links) -> Option<Obstacle> {
    for (product, prefixes) in XDP_MANAGERS {
        for prefix in prefixes {
            if links.keys().any(|name| name.starts_with(prefix)) {
                return Some(format!("{product} manages the XDP hook on this host").into());
            }
        }
    }
    None
}

/// Explains why native XDP is not tried on this kind of device. Returns `None` if it may be tried.
fn device_obstacle(link: &Link, links: &Links) -> Option<Obstacle> {
    match link.kind.as_str() {
        // A physical device has an empty kind.
        "" => driver_obstacle(&link.driver),
        "tun" => None,
        "bond" => bond_ports(link, links).find_map(|port| device_obstacle(port, links)),
        // See `veth_xdp_xmit` in Linux's drivers/net/veth.c.
        "veth" => Some(
            "a veth needs an XDP program at its other end too; if it has one, set xdpMode: native"
                .to_owned()
                .into(),
        ),
        kind => Some(format!("a {kind} has no native XDP").into()),
    }
}

/// Why native XDP is not tried with a driver; `None` for those that are known to be safe.
fn driver_obstacle(driver: &str) -> Option<Obstacle> {
    if NATIVE_DRIVERS.contains(&driver) {
        return None;
    }
    if let Some((_, harm)) = HARMFUL_DRIVERS.iter().find(|(name, _)| *name == driver) {
        return Some(format!("driver {driver} {harm}").into());
    }

    let driver =
        if driver.is_empty() { "its driver".to_owned() } else { format!("driver {driver}") };
    let reason =
        format!("{driver} may reset the link when XDP attaches; set xdpMode: native to try it");
    // The risk lies only in attaching or detaching. So a native program that an earlier agent has attached may stay.
    Some(Obstacle { reason, allows_attached_program: true })
}

fn bond_ports<'a>(link: &'a Link, links: &'a Links) -> impl Iterator<Item = &'a Link> {
    links.values().filter(|port| link.kind == "bond" && port.controller == Some(link.index))
}

/// Whether `upper` is stacked on `lower`, directly or through other devices, as a VLAN is on its parent.
pub(super) fn is_above(upper: &Link, lower: &Link, links: &Links) -> bool {
    std::iter::successors(lower_link(upper, links), |link| lower_link(link, links))
        .take(MAX_NESTING)
        .any(|link| link.index == lower.index)
}

/// The device on which `link` is directly stacked, if any.
fn lower_link<'a>(link: &Link, links: &'a Links) -> Option<&'a Link> {
    // The parent of a veth is its other end.
    if link.kind == "veth" {
        return None;
    }

    let index = link.parent?;
    links.values().find(|parent| parent.index == index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::XdpMode::{Auto, Generic, Native, Tc};

    fn card(driver: &str) -> Link {
        Link { driver: driver.to_owned(), ..Link::default() }
    }

    fn device(kind: &str) -> Link {
        Link { kind: kind.to_owned(), ..Link::default() }
    }

    /// Plans the first `uplinks` of these links, which are numbered from 1.
    fn choose(mode: XdpMode, uplinks: usize, links: &[(&str, Link)]) -> BTreeMap<String, Uplink> {
        let names: Vec<_> = links.iter().map(|(name, _)| (*name).to_owned()).collect();
        let links = (1..).zip(links).map(|(index, (_, link))| Link { index, ..link.clone() });
        choose_hooks(mode, &names[..uplinks], &names.iter().cloned().zip(links).collect())
    }

    #[track_caller]
    fn assert_tc(uplink: &Uplink, reason: &str) {
        assert!(
            uplink.xdp == Tc && uplink.reason.as_ref().is_some_and(|it| it.contains(reason)),
            "{uplink:?}"
        );
    }

    #[test]
    fn auto_never_attaches_xdp_to_a_driver_that_may_reset_its_link() {
        for driver in
            ["igc", "igb", "ixgbe", "i40e", "stmmaceth", "vmxnet3", "vif", "bcmgenet", "r8169", ""]
        {
            let uplink = &choose(Auto, 1, &[("eth0", card(driver))])["eth0"];
            assert_tc(uplink, driver);
            assert_eq!(uplink.keeps_native, !["igc", "vmxnet3", "vif"].contains(&driver));
            assert_eq!(choose(Native, 1, &[("eth0", card(driver))])["eth0"].xdp, Native);
        }
        assert_eq!(choose(Auto, 1, &[("eth0", card("virtio_net"))])["eth0"].xdp, Auto);
    }

    #[test]
    fn virtual_devices_use_tc_unless_a_mode_is_forced() {
        for kind in ["veth", "bridge", "vlan", "macvlan"] {
            assert_tc(&choose(Auto, 1, &[("eth0", device(kind))])["eth0"], kind);
            for mode in [Native, Generic, Tc] {
                let uplink = &choose(mode, 1, &[("eth0", device(kind))])["eth0"];
                assert_eq!((uplink.xdp, &uplink.reason), (mode, &None));
            }
        }
    }

    #[test]
    fn a_bond_follows_its_ports() {
        let port = |driver| Link { controller: Some(1), ..card(driver) };
        let bond = |second| {
            choose(Auto, 1, &[("bond0", device("bond")), ("a", port("ice")), ("b", port(second))])
        };
        let native = &bond("ice")["bond0"];
        assert_eq!((native.xdp, &native.ports[..]), (Auto, &[2, 3][..]));
        assert_tc(&bond("igb")["bond0"], "igb");
    }

    #[test]
    fn xdp_is_left_to_a_network_plugin_that_manages_it() {
        for (name, product) in
            [("cali12ab", "Calico"), ("vxlan.calico", "Calico"), ("cilium_host", "Cilium")]
        {
            assert_tc(
                &choose(Auto, 1, &[("eth0", card("ice")), (name, device("veth"))])["eth0"],
                product,
            );
        }
    }

    #[test]
    fn one_uplink_at_tc_moves_all_to_tc() {
        let uplinks = choose(Auto, 2, &[("eth0", card("ice")), ("br0", device("bridge"))]);
        assert_tc(&uplinks["eth0"], "br0 uses TC");
    }

    #[test]
    fn stacked_uplinks_use_tc_even_if_xdp_is_forced() {
        let on = |parent, kind| Link { parent: Some(parent), ..device(kind) };
        let links = [("eth0", card("ice")), ("mv0", on(3, "macvlan")), ("eth0.5", on(1, "vlan"))];
        for mode in [Auto, Native, Generic] {
            let uplinks = choose(mode, 2, &links);
            assert_tc(&uplinks["eth0"], "mv0 is stacked");
            assert_eq!(uplinks["mv0"].xdp, Tc);
            assert!(uplinks["eth0"].has_upper_uplink && !uplinks["mv0"].has_upper_uplink);
        }
    }
}
