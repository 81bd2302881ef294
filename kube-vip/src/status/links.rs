//! The conditions of the configured interfaces.

use std::collections::BTreeMap;

use super::{Code, Condition};
use crate::config::Config;
use crate::view::Link;

/// Finds the configured interfaces that are missing, down or without carrier. The main interface and those of VRRP
/// groups get a code that makes the host unready.
pub(crate) fn conditions(config: &Config, links: &BTreeMap<String, Link>) -> Vec<Condition> {
    let mut found = Vec::new();
    for name in config.interfaces() {
        let Some(link) = links.get(name) else {
            found.push(Code::InterfaceMissing.about(name, format!("there is no interface {name}")));
            continue;
        };

        let code = if is_essential(config, name) { Code::LinkDown } else { Code::OtherLinkDown };
        if !link.up {
            let remedy = format!("ip link set {name} up");
            found.push(code.condition(name, format!("{name} is down"), remedy));
        } else if !link.carrier {
            let remedy = format!("check the cable and the switch port: ethtool {name}");
            found.push(code.condition(name, format!("{name} has no carrier"), remedy));
        }
    }
    found
}

/// Whether an interface is the main one, or that of a VRRP group.
fn is_essential(config: &Config, interface: &str) -> bool {
    let vrrp_groups = config.election.vrrp_groups();
    let has_vrrp_group =
        vrrp_groups.iter().any(|group| group.interface.as_deref() == Some(interface));
    config.interface == interface || has_vrrp_group
}
