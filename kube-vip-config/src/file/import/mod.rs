//! Converts keepalived and HAProxy configurations to a kube-vip file.
//!
//! Converters mark each word that they read, and all others are reported, so nothing is dropped silently.

mod draft;
mod haproxy;
mod keepalived;
mod reasons;
mod statement;
mod syntax;
#[cfg(test)]
mod tests;

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use self::draft::Draft;
use self::syntax::{Dialect, Parser};
use super::{Overrides, render, top_level};
use crate::text::words::printable;

/// The limit on all files together, with their includes.
pub const MAX_BYTES: usize = 1 << 20;

/// The importer's I/O.
pub trait Environment {
    /// Reads a file. May stop once it exceeds [`MAX_BYTES`].
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// The regular files that match a pattern, in order.
    fn glob(&self, pattern: &Path) -> Vec<PathBuf>;

    fn resolve(&self, name: &str) -> Option<IpAddr>;
}

#[derive(Debug)]
pub struct Imported {
    pub yaml: String,
    /// What was omitted or changed, with file and line.
    pub notes: Vec<String>,
}

/// Converts files, whose format is detected from their content. `flags` override the result.
///
/// # Errors
/// A file is unreadable or invalid, or its meaning cannot be preserved.
pub fn import(
    paths: &[PathBuf],
    flags: &Overrides,
    environment: &dyn Environment,
) -> Result<Imported> {
    let mut parser = Parser::new(environment);
    let (mut of_keepalived, mut of_haproxy) = (Vec::new(), Vec::new());
    let mut notes = Vec::new();
    for path in paths {
        match parser.parse(path)? {
            (_, statements) if statements.is_empty() => {
                notes.push(format!("{}: the file has no settings", path.display()));
            }
            (Dialect::Keepalived, statements) => of_keepalived.extend(statements),
            (Dialect::HaProxy, statements) => of_haproxy.extend(statements),
        }
    }
    let mut draft = Draft::new(flags);
    keepalived::convert(&of_keepalived, !of_haproxy.is_empty(), &mut draft)?;
    haproxy::convert(&of_haproxy, environment, &mut draft)?;
    let statements = || of_keepalived.iter().chain(&of_haproxy);
    statements().for_each(|statement| statement.report(&mut notes));
    let Some(root) = draft.finish(&mut notes) else {
        let cause = statements().find_map(statement::Statement::first_note);
        bail!(
            "nothing to import: {}",
            cause.as_deref().unwrap_or("found no vrrp_instance, virtual_server or TCP frontend")
        );
    };
    let config = top_level::read_tree(&root, "", "localhost", flags).map_err(|error| {
        let problem = error.problems().first();
        let origin =
            problem.and_then(|it| statements().find_map(|statement| statement.find(it.line?)));
        match origin {
            Some(statement) => statement.error(error),
            None => error.into(),
        }
    })?;
    if config.election.vrrp().is_some()
        && config.remote_peers.is_empty()
        && !config.load_balancers.is_empty()
    {
        notes.push("the other hosts are unknown, so their backends are reached by NAT; add --localPeer and --remotePeers".to_owned());
    }
    let notes: Vec<String> = notes.iter().map(|note| printable(note).into_owned()).collect();
    Ok(Imported { yaml: render::file(&root, &config), notes })
}
