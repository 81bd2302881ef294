//! Checks a configuration against the host, and changes nothing.

use anyhow::{Context as _, bail};

use crate::config::Config;
use crate::sources::links::{self, Links};
use crate::sources::preflight::{
    add_backend_links, check_host, check_host_ports, use_primary_names,
};
use crate::{election, features};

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

fn check_secret(config: &Config) -> anyhow::Result<()> {
    if let Some(secret) = config.election.secret() {
        election::protection(secret)?;
    }
    Ok(())
}

/// Runs the startup checks of a plain host.
pub(crate) async fn check_file(mut config: Config) -> anyhow::Result<()> {
    if config.election.witness().is_some() {
        return check_secret(&config);
    }

    let links = links::snapshot().await.context("failed to list network interfaces")?;
    use_primary_names(&mut config, &links);
    add_backend_links(&mut config, &links);
    check(&config, &links)
}
