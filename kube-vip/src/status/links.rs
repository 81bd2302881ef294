//! The conditions of the configured interfaces.

use std::collections::BTreeMap;

use super::{Code, Condition};
use crate::config::Config;
use crate::view::Link;

pub(crate) fn conditions(config: &Config, links: &BTreeMap<String, Link>) -> Vec<Condition> {
    let mut found = Vec::new();
    for name in config.interfaces() {
        let Some(link) = links.get(name) else {
            found.push(Code::InterfaceMissing.about(name, format!("there is no interface {name}")));
            continue;
        };

        let has_group = config
            .election
            .vrrp_groups()
            .iter()
            .any(|group| group.interface.as_deref() == Some(name));
        let code = if *name == config.interface || has_group {
            Code::LinkDown
        } else {
            Code::OtherLinkDown
        };

        if !link.up {
            found.push(code.condition(
                name,
                format!("{name} is down"),
                format!("ip link set {name} up"),
            ));
        } else if !link.carrier {
            let remedy = format!("check the cable and the switch port: ethtool {name}");
            found.push(code.condition(name, format!("{name} has no carrier"), remedy));
        }
    }
    found
}
