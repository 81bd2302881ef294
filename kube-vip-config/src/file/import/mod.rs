//! Converts keepalived and HAProxy configurations to a kube-vip file.
//!
//! Converters mark each word that they read, and any other counts as breaking unless it is known to be harmless.

mod balancer;
mod draft;
mod haproxy;
mod keepalived;
mod map;
mod messages;
mod statement;
mod syntax;
#[cfg(test)]
mod tests;

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Error, Result, anyhow, ensure};

use self::draft::Draft;
use self::haproxy::HaproxyOutcome;
use self::messages::{Level, Messages};
use self::statement::Statement;
use self::syntax::{Dialect, Parser};
use super::{Overrides, render, top_level};
use crate::config::Config;
use crate::text::words::printable;
use crate::text::yaml::Node;

/// The limit on all files together, with their includes.
pub const MAX_BYTES: usize = 1 << 20;

/// The importer's I/O.
pub trait Environment {
    /// Reads a file. May stop once it exceeds [`MAX_BYTES`].
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// The regular files that match a pattern, in order.
    fn glob(&self, pattern: &Path) -> Vec<PathBuf>;

    fn resolve(&self, name: &str) -> Option<IpAddr>;

    fn is_local(&self, _address: IpAddr) -> bool {
        false
    }

    /// The interface of the default route.
    fn interface(&self) -> Option<String> {
        None
    }

    /// A user's primary group.
    fn group_of(&self, _user: &str) -> Option<u32> {
        None
    }
}

#[derive(Debug)]
pub struct Imported {
    pub yaml: String,
    /// What was omitted or changed, with file and line.
    pub notes: Vec<String>,
}

/// A converted configuration. Messages name their file and line.
#[derive(Debug)]
#[non_exhaustive]
pub struct Conversion {
    pub yaml: String,
    /// What would break the service. The file repeats these under `undecided`, which makes it invalid.
    pub breaking: Vec<String>,
    pub different: Vec<String>,
    /// One line on the directives without effect.
    pub no_effect: Option<String>,
    /// Why HAProxy must keep running, if it must.
    pub keeps_haproxy: Option<String>,
}

/// Choices that the files leave open.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// HAProxy's ports are forwarded in the kernel where possible, instead of being proxied.
    pub prefers_kernel: bool,
}

/// Converts keepalived and HAProxy files to a kube-vip configuration like [`convert`], but returns all messages in one
/// list, with the breaking problems first.
pub fn import(
    paths: &[PathBuf],
    flags: &Overrides,
    environment: &dyn Environment,
) -> Result<Imported> {
    let Conversion { yaml, breaking, different, no_effect, keeps_haproxy } =
        convert(paths, flags, environment)?;
    Ok(Imported {
        yaml,
        notes: breaking
            .into_iter()
            .chain(different)
            .chain(no_effect)
            .chain(keeps_haproxy)
            .collect(),
    })
}

/// Converts files, whose format is detected from their content. `flags` override the result.
///
/// # Errors
/// A file is unreadable or invalid, or there is nothing for kube-vip to do.
pub fn convert(
    paths: &[PathBuf],
    flags: &Overrides,
    environment: &dyn Environment,
) -> Result<Conversion> {
    convert_with(paths, flags, environment, Options::default())
}

/// Converts keepalived and HAProxy files like [`convert`], with other options than the defaults.
///
/// # Errors
/// As for [`convert`].
pub fn convert_with(
    paths: &[PathBuf],
    flags: &Overrides,
    environment: &dyn Environment,
    options: Options,
) -> Result<Conversion> {
    let mut messages = Messages::default();
    let files = Files::parse(paths, environment, &mut messages)?;

    // HAProxy's ports depend on keepalived's VIPs, and keepalived's scripts on whether HAProxy is replaced.
    let mut draft = Draft::new(flags, environment, options);
    let instances = keepalived::Instances::read(&files.keepalived, &mut draft)?;
    let outcome = haproxy::convert(&files.haproxy, &mut draft)?;
    if options.prefers_kernel && draft.balancers.iter().any(|balancer| !balancer.is_proxied()) {
        messages.report_difference(haproxy::KERNEL_TRADE_OFF);
    }
    instances.convert(&outcome, &mut draft)?;

    let keep_reason = if let HaproxyOutcome::Kept(reason) = outcome { Some(reason) } else { None };
    files.report_keepalived(&mut messages);
    match &keep_reason {
        Some(reason) => ensure!(
            draft.has_vips(),
            "nothing to import: {reason}, so keep HAProxy; for a VIP in front of it, add keepalived's file or --vip"
        ),
        None => files.report_haproxy(&mut messages),
    }

    let root = draft.finish(&mut messages).ok_or_else(|| nothing_to_import(&messages))?;
    let config = files.validate(&root, flags)?;
    Ok(conversion(&root, &config, &messages, keep_reason))
}

/// The top-level statements of all files, by dialect.
#[derive(Default)]
struct Files {
    keepalived: Vec<Statement>,
    haproxy: Vec<Statement>,
}

impl Files {
    /// Parses each file, and sorts its statements by whether it is a keepalived or an HAProxy file.
    fn parse(
        paths: &[PathBuf],
        environment: &dyn Environment,
        messages: &mut Messages,
    ) -> Result<Self> {
        let mut parser = Parser::new(environment);
        let mut files = Self::default();
        for path in paths {
            match parser.parse(path)? {
                (_, statements) if statements.is_empty() => {
                    messages
                        .report_difference(format!("{}: the file has no settings", path.display()));
                }
                (Dialect::Keepalived, statements) => files.keepalived.extend(statements),
                (Dialect::HaProxy, statements) => files.haproxy.extend(statements),
            }
        }
        Ok(files)
    }

    fn report_keepalived(&self, messages: &mut Messages) {
        for statement in &self.keepalived {
            statement.report(keepalived::effect, messages);
        }
    }

    fn report_haproxy(&self, messages: &mut Messages) {
        for statement in &self.haproxy {
            statement.report(haproxy::effect, messages);
        }
    }

    /// Validates the generated configuration like any file, and reports an error at the imported statement that caused
    /// it. For that, the generated tree has statement ids in place of line numbers.
    fn validate(&self, root: &Node, flags: &Overrides) -> Result<Config> {
        top_level::read_tree(root, "", "localhost", flags).map_err(|error| {
            let id = error.problems().first().and_then(|problem| problem.line);
            let mut statements = self.keepalived.iter().chain(&self.haproxy);
            match statements.find_map(|statement| statement.find(id?)) {
                Some(statement) => statement.error(error),
                None => error.into(),
            }
        })
    }
}

/// Assembles the result of an import: the YAML text, and the messages by severity. `keep_reason` says why HAProxy must
/// keep running, if it must.
fn conversion(
    root: &Node,
    config: &Config,
    messages: &Messages,
    keep_reason: Option<String>,
) -> Conversion {
    let breaking = messages.lines(Level::Breaking);
    let different = messages.lines(Level::Different);
    let head = if keep_reason.is_some() {
        "# HAProxy must keep running: this file only replaces keepalived.\n"
    } else {
        ""
    };
    let keeps_haproxy = keep_reason
        .map(|reason| format!("keep HAProxy, and disable only keepalived: {}", printable(&reason)));
    let yaml = head.to_owned() + &render::file(root, config) + &messages.appendix();
    Conversion { yaml, breaking, different, no_effect: messages.summary(), keeps_haproxy }
}

/// The error for an import that produced nothing. It gives the most severe message as the likely cause.
fn nothing_to_import(messages: &Messages) -> Error {
    let cause = [Level::Breaking, Level::Different]
        .into_iter()
        .flat_map(|level| messages.lines(level))
        .next();
    let cause = cause.as_deref().unwrap_or("found no vrrp_instance, virtual_server or frontend");
    anyhow!("nothing to import: {cause}")
}
