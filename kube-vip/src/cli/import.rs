//! `kube-vip sample config --from`: converts keepalived and HAProxy files.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use kube_vip_base::name_service;

use super::output;
use crate::file::Overrides;
use crate::file::import::{Environment, Options, convert_with};
use crate::text::read_file;

/// More than the importer accepts, so that it reports the excess.
const MAX_MATCHES: usize = 1024;

/// Converts the configuration files of another load balancer, and prints the result with its differences in behaviour.
/// Fails if using it would break the service.
///
/// `prefers_kernel` is the flag `--kernel`: forward HAProxy's ports in the kernel instead of proxying them.
pub(super) fn run(
    paths: &[PathBuf],
    flags: &Overrides,
    prefers_kernel: bool,
) -> anyhow::Result<()> {
    let options = Options { prefers_kernel };

    let conversion = convert_with(paths, flags, &ThisHost, options)?;
    output::print(conversion.yaml)?;

    for line in &conversion.breaking {
        output::note(&format!("would break the service: {line}"));
    }
    for line in &conversion.different {
        output::note(&format!("behaves differently: {line}"));
    }
    if let Some(line) = &conversion.no_effect {
        output::note(&format!("no effect: {line}"));
    }
    if let Some(warning) = &conversion.keeps_haproxy {
        output::warning(warning);
    }

    anyhow::ensure!(
        conversion.breaking.is_empty(),
        "the result would break the service; deal with each entry under `undecided`, then delete it"
    );
    Ok(())
}

struct ThisHost;

impl Environment for ThisHost {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        read_file(path)
    }

    /// The files that match `pattern`, at most [`MAX_MATCHES`].
    fn glob(&self, pattern: &Path) -> Vec<PathBuf> {
        // As in glob(3), wildcards do not match hidden files.
        let options =
            glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };

        // Nor do they recurse, so `**` is reduced to `*`.
        let mut pattern: Vec<char> = pattern.to_string_lossy().chars().collect();
        pattern.dedup_by(|a, b| *a == '*' && *b == '*');

        let Ok(matches) = glob::glob_with(&String::from_iter(pattern), options) else {
            return Vec::new();
        };
        matches.flatten().filter(|path| path.is_file()).take(MAX_MATCHES).collect()
    }

    /// Resolves `name` to its lowest address. IPv4 sorts before IPv6, and so is preferred.
    fn resolve(&self, name: &str) -> Option<IpAddr> {
        name_service::host_addresses(name).ok()?.into_iter().min()
    }

    /// Whether `address` is assigned to an interface of this host.
    fn is_local(&self, address: IpAddr) -> bool {
        let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return false };
        interfaces.filter_map(|interface| interface.address).any(|own| {
            own.as_sockaddr_in().is_some_and(|v4| v4.ip() == address)
                || own.as_sockaddr_in6().is_some_and(|v6| v6.ip() == address)
        })
    }

    /// The interface of the IPv4 default route.
    fn interface(&self) -> Option<String> {
        let routes = std::fs::read_to_string("/proc/net/route").ok()?;
        let mut routes = routes.lines().filter_map(|line| line.split_once('\t'));
        // Each line starts with the interface and the destination, in hexadecimal.
        let (interface, _) = routes.find(|(_, destination)| destination.starts_with("00000000"))?;
        Some(interface.to_owned())
    }

    /// The primary group of `user`, from the local user database or else from the name service's modules.
    fn group_of(&self, user: &str) -> Option<u32> {
        match nix::unistd::User::from_name(user) {
            Ok(Some(local)) => Some(local.gid.as_raw()),
            _ => name_service::group_from_modules(user),
        }
    }
}
