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

    // keepalived's file is converted in two steps. Its VIPs come first, because HAProxy's ports may be on them. Its
    // scripts come last, because they depend on whether kube-vip replaces HAProxy.
    let mut draft = Draft::new(flags, environment, options);
    let instances = keepalived::Instances::read(&files.keepalived, &mut draft)?;
    let haproxy_outcome = haproxy::convert(&files.haproxy, &mut draft)?;
    if options.prefers_kernel && draft.uses_kernel() {
        messages.report_difference(haproxy::KERNEL_TRADE_OFF);
    }
    instances.convert(&haproxy_outcome, &mut draft)?;

    // If HAProxy must keep running, nothing of its file is imported, so there must be a VIP from keepalived or a flag.
    let keep_haproxy_reason = match haproxy_outcome {
        HaproxyOutcome::Kept(reason) => Some(reason),
        HaproxyOutcome::Unknown | HaproxyOutcome::Replaced(_) => None,
    };
    files.add_keepalived_messages(&mut messages);
    match &keep_haproxy_reason {
        Some(reason) => ensure!(
            draft.has_vips(),
            "nothing to import: {reason}, so keep HAProxy; for a VIP in front of it, add keepalived's file or --vip"
        ),
        None => files.add_haproxy_messages(&mut messages),
    }

    let root = draft.finish(&mut messages).ok_or_else(|| nothing_to_import(&messages))?;
    let config = files.validate(&root, flags)?;
    Ok(conversion(&root, &config, &messages, keep_haproxy_reason))
}

/// The top-level statements of all files, by dialect.
#[derive(Default)]
struct Files {
    keepalived: Vec<Statement>,
    haproxy: Vec<Statement>,
}

impl Files {
    /// Parses each file, and collects its statements by whether it is a keepalived or an HAProxy file. An empty file
    /// only gets a message.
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

    fn add_keepalived_messages(&self, messages: &mut Messages) {
        for statement in &self.keepalived {
            statement.report(keepalived::effect, messages);
        }
    }

    fn add_haproxy_messages(&self, messages: &mut Messages) {
        for statement in &self.haproxy {
            statement.report(haproxy::effect, messages);
        }
    }

    /// Validates the generated YAML tree `root` like any configuration file. An error names the imported statement that
    /// caused its first problem, if that is known.
    fn validate(&self, root: &Node, flags: &Overrides) -> Result<Config> {
        let file_name = "";
        let default_peer_id = "localhost";
        let error = match top_level::read_tree(root, file_name, default_peer_id, flags) {
            Ok(config) => return Ok(config),
            Err(error) => error,
        };

        // The generated tree has statement ids in place of line numbers.
        let statement_id = error.problems().first().and_then(|problem| problem.line);
        match statement_id.and_then(|id| self.find_statement(id)) {
            Some(statement) => Err(statement.error(error)),
            None => Err(error.into()),
        }
    }

    fn find_statement(&self, id: u64) -> Option<&Statement> {
        self.keepalived.iter().chain(&self.haproxy).find_map(|statement| statement.find(id))
    }
}

/// Assembles the result of an import: the YAML text of the tree `root`, and the messages by severity. `config` is the
/// parsed form of `root`. `keep_haproxy_reason` says why HAProxy must keep running, if it must.
fn conversion(
    root: &Node,
    config: &Config,
    messages: &Messages,
    keep_haproxy_reason: Option<String>,
) -> Conversion {
    let breaking = messages.formatted(Level::Breaking);
    let different = messages.formatted(Level::Different);
    let head = if keep_haproxy_reason.is_some() {
        "# HAProxy must keep running: this file only replaces keepalived.\n"
    } else {
        ""
    };
    let keeps_haproxy = keep_haproxy_reason
        .map(|reason| format!("keep HAProxy, and disable only keepalived: {}", printable(&reason)));
    let yaml = head.to_owned() + &render::file(root, config) + &messages.appendix();
    Conversion { yaml, breaking, different, no_effect: messages.summary(), keeps_haproxy }
}

/// The error for an import that produced nothing. It gives the most severe message as the likely cause.
fn nothing_to_import(messages: &Messages) -> Error {
    let cause = [Level::Breaking, Level::Different]
        .into_iter()
        .flat_map(|level| messages.formatted(level))
        .next();
    let cause = cause.as_deref().unwrap_or("found no vrrp_instance, virtual_server or frontend");
    anyhow!("nothing to import: {cause}")
}
