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

pub(super) fn run(
    paths: &[PathBuf],
    flags: &Overrides,
    prefers_kernel: bool,
) -> anyhow::Result<()> {
    let mut options = Options::default();
    options.prefers_kernel = prefers_kernel;

    let result = convert_with(paths, flags, &ThisHost, options)?;
    output::print(result.yaml)?;
    result.breaking.iter().for_each(|it| output::note(&format!("would break the service: {it}")));
    result.different.iter().for_each(|it| output::note(&format!("behaves differently: {it}")));
    result.no_effect.iter().for_each(|it| output::note(&format!("no effect: {it}")));
    result.keeps_haproxy.iter().for_each(|it| output::warning(it));
    anyhow::ensure!(
        result.breaking.is_empty(),
        "the result would break the service; deal with each entry under `undecided`, then delete it"
    );
    Ok(())
}

struct ThisHost;

impl Environment for ThisHost {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        read_file(path)
    }

    fn glob(&self, pattern: &Path) -> Vec<PathBuf> {
        // As in glob(3), wildcards neither recurse nor match hidden files.
        let options =
            glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
        let mut pattern: Vec<char> = pattern.to_string_lossy().chars().collect();
        pattern.dedup_by(|a, b| (*a, *b) == ('*', '*'));
        let matches =
            glob::glob_with(&String::from_iter(pattern), options).into_iter().flatten().flatten();
        matches.filter(|path| path.is_file()).take(MAX_MATCHES).collect()
    }

    fn resolve(&self, name: &str) -> Option<IpAddr> {
        name_service::host_addresses(name).ok()?.into_iter().min()
    }

    fn is_local(&self, address: IpAddr) -> bool {
        let mut own = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|it| it.address);
        own.any(|it| {
            it.as_sockaddr_in().is_some_and(|it| it.ip() == address)
                || it.as_sockaddr_in6().is_some_and(|it| it.ip() == address)
        })
    }

    fn interface(&self) -> Option<String> {
        let routes = std::fs::read_to_string("/proc/net/route").ok()?;
        let mut routes = routes.lines().filter_map(|line| line.split_once('\t'));
        routes
            .find(|(_, destination)| destination.starts_with("00000000"))
            .map(|it| it.0.to_owned())
    }

    fn group_of(&self, user: &str) -> Option<u32> {
        match nix::unistd::User::from_name(user) {
            Ok(Some(local)) => Some(local.gid.as_raw()),
            _ => name_service::group_from_modules(user),
        }
    }
}
