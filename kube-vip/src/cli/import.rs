//! `kube-vip sample config --from`: converts keepalived and HAProxy files.

use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};

use super::output;
use crate::file::Overrides;
use crate::file::import::{Environment, import};
use crate::text::read_file;

/// More than the importer accepts, so that it reports the excess.
const MAX_MATCHES: usize = 1024;

pub(super) fn run(paths: &[PathBuf], flags: &Overrides) -> anyhow::Result<()> {
    let imported = import(paths, flags, &ThisHost)?;
    imported.notes.iter().for_each(|note| output::warning(note));
    output::print(imported.yaml)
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
        (name, 0).to_socket_addrs().ok()?.map(|it| it.ip()).min()
    }
}
