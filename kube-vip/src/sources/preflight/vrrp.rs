//! Validates VRRP groups against the host.

use std::collections::BTreeMap;

use super::{missing_interface, primary_name, vip_error};
use crate::config::vrrp::{Group, Tracked};
use crate::config::{Config, Trust};
use crate::linux::root_owned;
use crate::linux::tls::check_ca_file;
use crate::view::Link;

/// A message for each interface, address, program or CA file of a VRRP group that this host cannot
/// use.
pub(super) fn errors(config: &Config, links: &BTreeMap<String, Link>) -> Vec<String> {
    let mut errors = Vec::new();
    for group in config.election.vrrp_groups() {
        errors.extend(network_errors(group, config, links));
        errors.extend(file_errors(group));
    }
    errors
}

/// A message for each of a VRRP group's network settings that this host cannot use: its interface, its source address
/// and its VIPs.
fn network_errors(group: &Group, config: &Config, links: &BTreeMap<String, Link>) -> Vec<String> {
    let mut errors = Vec::new();
    if let Some(name) = &group.interface
        && !links.contains_key(name)
        && primary_name(name, links).is_none()
    {
        errors.push(missing_interface(name, links));
    }

    if let Some(source) = group.source
        && !links.values().flat_map(|link| &link.addresses).any(|net| net.addr() == source)
    {
        errors.push(format!("source {source} is not an address of this host"));
    }

    for vip in &group.vips {
        // The VIPs on the main interface are checked elsewhere, together with that interface.
        let is_on_main_interface = config.interface_of(vip) == Some(&config.interface);
        if !is_on_main_interface {
            errors.extend(vip_error(*vip, config, links));
        }
    }
    errors
}

/// A message for each program or CA file of a VRRP group that this host cannot use.
fn file_errors(group: &Group) -> Vec<String> {
    let mut errors = Vec::new();
    for command in group.commands() {
        if let Err(error) = root_owned::program(&command.program) {
            errors.push(error.to_string());
        }
    }

    for tracker in &group.track {
        if let Tracked::Server(_, check) = &tracker.target
            && let Some(Trust::CaFile(file)) = check.trust()
            && let Err(error) = check_ca_file(file)
        {
            errors.push(format!("caFile of {:?}: {error}", tracker.name));
        }
    }
    errors
}
