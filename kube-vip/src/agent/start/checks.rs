//! Checks a configuration against the host, and changes nothing.

use std::net::IpAddr;

use anyhow::{Context as _, bail};
use ipnet::IpNet;

use crate::config::Config;
use crate::sources::links::{self, Links};
use crate::sources::preflight::{
    add_backend_links, check_host, check_host_ports, use_primary_names,
};
use crate::{election, features};

/// Fails if `config` cannot run on this host, because of its interfaces, its ports, an optional feature or the secret.
pub(super) fn check(config: &Config, links: &Links) -> anyhow::Result<()> {
    check_host(config, links)?;
    check_host_ports(config)?;

    for feature in features::ALL {
        if let Some(error) = (feature.check)(config, links) {
            bail!(error);
        }
    }
    check_secret(config)
}

/// Fails if the election's shared secret is configured but cannot be loaded.
fn check_secret(config: &Config) -> anyhow::Result<()> {
    if let Some(secret) = config.election.secret() {
        let _credentials = election::protection(secret)?;
    }
    Ok(())
}

/// Runs the startup checks of a plain host. Returns warnings about what must still happen before the start.
pub(crate) async fn check_file(mut config: Config) -> anyhow::Result<Vec<String>> {
    // A witness only votes in the quorum, so it has no network setup to check.
    if config.election.witness().is_some() {
        check_secret(&config)?;
        return Ok(Vec::new());
    }

    let mut links = links::snapshot().await.context("failed to list network interfaces")?;

    // Resolve alternative interface names (altnames), and add the interfaces that lead to backends.
    use_primary_names(&mut config, &links);
    add_backend_links(&mut config, &links);

    let warnings = remove_keepaliveds_vips(&config, &mut links);
    check(&config, &links)?;
    Ok(warnings)
}

/// Removes from `links` the VIPs that keepalived seems to hold, and returns a warning for each. This lets users check a
/// file before they stop keepalived.
///
/// Unlike the agent, keepalived assigns a VIP with its subnet's prefix length, which is how they are recognised.
fn remove_keepaliveds_vips(config: &Config, links: &mut Links) -> Vec<String> {
    let mut warnings = Vec::new();
    for vip in config.election.vrrp_groups().iter().flat_map(|group| &group.vips) {
        for (name, link) in links.iter_mut() {
            if link.addresses.iter().any(|net| is_assigned_with_subnet(net, vip)) {
                link.addresses.retain(|net| !is_assigned_with_subnet(net, vip));
                warnings.push(format!(
                    "{vip} is an address of {name}, so the agent cannot start yet; if keepalived holds it, stop that first"
                ));
            }
        }
    }
    warnings
}

fn is_assigned_with_subnet(net: &IpNet, vip: &IpAddr) -> bool {
    net.addr() == *vip && net.prefix_len() < net.max_prefix_len()
}
