//! Loads a configuration from a file, the command line and the environment.

use std::fs::File;
use std::io::Read as _;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use kube_vip_config::file::Overrides;
use nix::fcntl::OFlag;

use crate::config::{Config, ConfigError, SecretSource};
use crate::linux::{root_owned, secret_file};
use crate::text::{MAX_FILE_BYTES, host_name, read_file};

/// Where a configuration comes from.
#[derive(Clone, Debug, Default)]
pub struct Origin {
    /// `None` if all settings come from flags and environment variables.
    pub file: Option<PathBuf>,
    /// Settings from flags and environment variables.
    pub given: Overrides,
}

impl Origin {
    /// A configuration file without overrides.
    pub fn file(path: &Path) -> Self {
        Self { file: Some(path.to_owned()), given: Overrides::default() }
    }

    /// The origin's name in messages.
    pub fn name(&self) -> String {
        match &self.file {
            Some(path) => path.display().to_string(),
            None => "the command line".to_owned(),
        }
    }

    /// Reads and validates the configuration. The error lists all problems.
    pub fn load(&self) -> Result<Config, ConfigError> {
        let bytes = match &self.file {
            Some(path) => read_file(path).map_err(|error| unreadable(&self.name(), &error))?,
            None => Vec::new(),
        };
        self.parse(&bytes)
    }

    /// Parses and validates `bytes` as the content of the configuration file, with the overrides from flags and
    /// environment variables. Also checks the file's permissions, if it contains commands or a secret.
    pub fn parse(&self, bytes: &[u8]) -> Result<Config, ConfigError> {
        let mut config = Config::parse_given(bytes, &self.name(), &host_name(), &self.given)?;
        config.limits.ipv6 = needs_ipv6(&config);

        // Whoever can write the file could otherwise run commands with the agent's privileges.
        if let Some(path) = &self.file
            && config.commands().next().is_some()
            && let Err(error) = root_owned::check(path)
        {
            let message = format!("contains commands, but {error}");
            return Err(ConfigError::whole(&self.name(), None, message));
        }

        // Warn if other users can read a secret that is written in the file.
        if let Some(path) = &self.file
            && matches!(config.election.secret(), Some(SecretSource::Text(_)))
        {
            config.notices.extend(secret_file::exposure(path));
        }
        Ok(config)
    }
}

/// Whether the eBPF programs must be loaded with support for IPv6.
fn needs_ipv6(config: &Config) -> bool {
    // Peers probe each other at all their addresses, and the programs answer those probes.
    let has_ipv6_peer = config.peers().flat_map(|peer| &peer.addresses).any(IpAddr::is_ipv6);
    // A load balancer that is not bound to the VIPs serves the host's own addresses, and the host may gain an IPv6
    // address at any time.
    let serves_host_addresses = config.load_balancers.iter().any(|balancer| !balancer.bind_to_vip);

    config.vips.has_ipv6() || has_ipv6_peer || serves_host_addresses
}

/// Reads a regular file. Pipes and devices are rejected, because reading them could block.
pub(super) fn read_regular(path: &Path) -> std::io::Result<Vec<u8>> {
    let file = File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path)?;
    let kind = file.metadata()?.file_type();
    // A directory fails below, with the system's own error.
    if !kind.is_file() && !kind.is_dir() {
        return Err(std::io::Error::other("not a regular file"));
    }

    let mut bytes = Vec::new();
    // The extra byte shows that a file is too large.
    file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Builds the error for the configuration file `source`, which cannot be read.
pub(super) fn unreadable(source: &str, error: &std::io::Error) -> ConfigError {
    let remedy = match error.kind() {
        std::io::ErrorKind::NotFound => "; `kube-vip sample config` prints an example",
        _ => "",
    };
    // The error concerns the whole file, not one of its keys or lines.
    let line = None;
    ConfigError::whole(source, line, format!("cannot be read: {error}{remedy}"))
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_is_loaded_only_if_the_file_may_need_it() {
        let needs_ipv6 = |peer: &str, vip: &str, bind_to_vip: bool| {
            let text = format!(
                "localPeer: {{id: a, address: '{peer}'}}\ninterface: eth0\nvip: '{vip}'\n\
                 loadBalancers: [{{port: 80, bindToVip: {bind_to_vip}, backends: [{{address: 10.0.0.2}}]}}]\n"
            );
            Origin::default().parse(text.as_bytes()).unwrap().limits.ipv6
        };
        assert!(!needs_ipv6("10.0.0.1", "10.0.0.9", true));
        assert!(needs_ipv6("10.0.0.1", "10.0.0.9,fd00::9", true));
        assert!(needs_ipv6("10.0.0.1,fd00::1", "10.0.0.9", true));
        assert!(needs_ipv6("10.0.0.1", "10.0.0.9", false));
    }

    #[test]
    fn a_missing_file_is_named() {
        let error =
            Origin::file(Path::new("/nonexistent/kube-vip.yaml")).load().unwrap_err().to_string();
        assert!(
            error.starts_with("/nonexistent/kube-vip.yaml: cannot be read: No such file"),
            "{error}"
        );
    }
}
