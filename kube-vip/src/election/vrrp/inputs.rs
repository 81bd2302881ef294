//! What a group's task needs from the main loop. No I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::socket::Endpoint;
use super::steering::MoveOrder;
use crate::config::vrrp::{Group, Tracked};
use crate::config::{Config, GroupOptions, is_link_local};
use crate::election::Eligibility;
use crate::sources::preflight::primary_name;
use crate::view::Link;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Inputs {
    pub(super) group: Group,
    pub(super) options: GroupOptions,
    /// The interface for advertisements is down, which this group tolerates.
    pub(super) ignores_send_errors: bool,
    /// Where to advertise, or why that is impossible; `None` until the data plane is ready.
    pub(super) endpoint: Option<Result<Endpoint, String>>,
    /// The tracked interfaces that have no carrier.
    pub(super) down_interfaces: BTreeSet<String>,
    /// A VIP of the group is assigned to an interface.
    pub(super) holds_vips: bool,
    pub(super) leaving: bool,
    /// Preempting now would lose NAT flows.
    pub(super) catching_up: bool,
    pub(super) is_drained: bool,
    /// The latest order, with a number that tells it from the previous one.
    pub(super) move_order: Option<(u64, MoveOrder)>,
    /// Another process speaks for this host.
    pub(super) is_suspended: bool,
}

impl Inputs {
    /// Creates the inputs of a group before anything is known about the host. No `kube-vip move` command is pending,
    /// and the host is not `catching_up` on the master's NAT flows.
    pub(super) fn new(group: Group, options: GroupOptions) -> Self {
        Self {
            group,
            options,
            ignores_send_errors: false,
            endpoint: None,
            down_interfaces: BTreeSet::new(),
            holds_vips: false,
            leaving: false,
            catching_up: false,
            is_drained: false,
            move_order: None,
            is_suspended: false,
        }
    }

    /// Updates what a VRRP group needs to know of this host: which tracked interfaces are down, where it can advertise,
    /// whether the VIPs are assigned, and whether it is leaving. `host` has the current interfaces and their addresses.
    pub(super) fn observe(&mut self, config: &Config, host: &Eligibility<'_>) {
        self.down_interfaces.clear();
        for tracker in &self.group.track {
            if let Tracked::Interface(name) = &tracker.target
                && live_link(name, host).is_none()
            {
                self.down_interfaces.insert(name.clone());
            }
        }

        let interface = self.group.interface.as_ref().unwrap_or(&config.interface);
        // A group may be configured to carry on while its own interface is down. Its advertisements then fail, which
        // must not end its ownership.
        self.ignores_send_errors =
            self.options.ignores_interface && live_link(interface, host).is_none();
        self.endpoint = Some(endpoint(&self.group, &self.options, config, host));

        self.holds_vips = self.group.vips.iter().any(|vip| is_assigned(*vip, config, host));
        self.leaving = host.leaving;
    }
}

fn is_assigned(vip: IpAddr, config: &Config, eligibility: &Eligibility<'_>) -> bool {
    let Some(name) = config.interface_of(&vip) else { return false };
    let Some(link) = eligibility.links.get(name) else { return false };
    link.addresses.contains(&vip.into())
}

fn live_link<'a>(name: &String, eligibility: &Eligibility<'a>) -> Option<&'a Link> {
    let name = primary_name(name, eligibility.links).unwrap_or(name);
    eligibility.links.get(name).filter(|link| link.up && link.carrier)
}

/// The link `name`, or an error if it is down. The interface named by `may_be_down` only has to exist.
fn usable_link<'a>(
    name: &String,
    may_be_down: Option<&String>,
    eligibility: &Eligibility<'a>,
) -> Result<&'a Link, String> {
    if may_be_down == Some(name)
        && let Some(link) = eligibility.links.get(name)
    {
        return Ok(link);
    }
    live_link(name, eligibility).ok_or_else(|| format!("{name} is down"))
}

/// The interface and addresses for a group's advertisements, or the reason why this host cannot serve the group.
fn endpoint(
    group: &Group,
    options: &GroupOptions,
    config: &Config,
    eligibility: &Eligibility<'_>,
) -> Result<Endpoint, String> {
    let name = group.interface.as_ref().unwrap_or(&config.interface);
    let name = primary_name(name, eligibility.links).unwrap_or(name);
    // A group may be configured to carry on while its own interface is down.
    let may_be_down = options.ignores_interface.then_some(name);

    for vip in &group.vips {
        let Some(interface) = config.interface_of(vip) else {
            return Err(format!("{vip} has no usable interface"));
        };
        // The interface of each VIP must be usable too.
        usable_link(interface, may_be_down, eligibility)?;
    }

    let link = usable_link(name, may_be_down, eligibility)?;
    let Some(source) = group.source.or_else(|| select_source(group, link, config)) else {
        return Err(format!("{name} has no address to advertise from"));
    };

    let multicast_group = options.multicast_group.unwrap_or(kube_vip_vrrp::multicast_group(source));
    Ok(Endpoint { interface: link.index, source, group: multicast_group })
}

/// Chooses the address of `link` from which advertisements are sent. It prefers the right scope (link-local or global),
/// and then an address of `localPeer`.
fn select_source(group: &Group, link: &Link, config: &Config) -> Option<IpAddr> {
    let is_ipv4 = group.is_ipv4();
    // IPv6 advertisements come from a link-local address (RFC 9568 §5.1.2.1), unless a unicast peer has a global one.
    let wants_link_local = !is_ipv4 && group.peers.iter().all(|peer| is_link_local(*peer));

    let addresses = link.addresses.iter().map(IpNet::addr);
    let candidates =
        addresses.filter(|address| address.is_ipv4() == is_ipv4 && !config.vips.contains(address));
    candidates.min_by_key(|address| {
        let has_wrong_scope = is_link_local(*address) != wants_link_local;
        let is_unlisted = !config.local_peer.addresses.contains(address);
        // `false` sorts first.
        (has_wrong_scope, is_unlisted)
    })
}
