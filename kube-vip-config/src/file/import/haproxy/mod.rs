//! Converts HAProxy's frontends: all of them, or none if one needs HAProxy.

mod backend;
mod check;
mod effects;
mod frontend;
mod proxy;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Error, Result};

pub(super) use self::effects::{KERNEL_TRADE_OFF, effect};
use super::draft::Draft;
use super::statement::Statement;
use crate::text::words;

/// Whether kube-vip replaces HAProxy.
pub(super) enum HaproxyOutcome {
    /// Its file was not given.
    Unknown,
    /// kube-vip serves its ports, and HAProxy is removed.
    Replaced(PortChanges),
    /// HAProxy stays, for this reason.
    Kept(String),
}

/// The changes to HAProxy's ports that keepalived's scripts could notice.
#[derive(Default)]
pub(super) struct PortChanges {
    /// The ports that have no listening socket on a host without the VIP.
    pub(super) without_listener: BTreeSet<u16>,
    /// The ports of its statistics and monitoring pages, which nothing serves any more.
    pub(super) status_page_ports: BTreeSet<u16>,
    /// The paths of its statistics on imported ports, in lower case.
    pub(super) stats_page_paths: BTreeSet<String>,
}

/// Ends the conversion with [`HaproxyOutcome::Kept`].
#[derive(Debug)]
struct Unsupported(String);

impl Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Creates the error for an HAProxy feature that kube-vip lacks. Unlike other errors, it does not end the import:
/// HAProxy is then kept in use.
fn unsupported(statement: &Statement, what: impl Display) -> Error {
    Error::msg(Unsupported(
        statement.error(format!("kube-vip has no equivalent of {what}")).to_string(),
    ))
}

/// The directives of a section, after those of its `defaults`.
#[derive(Clone)]
struct ProxySection<'a> {
    section: &'a Statement,
    statements: Vec<&'a Statement>,
}

impl<'a> ProxySection<'a> {
    /// Collects the directives of an HAProxy section, after those that it inherits from `defaults`. `no option X`
    /// removes an earlier `option X`.
    fn new(section: &'a Statement, defaults: Option<&Self>) -> Self {
        let mut statements =
            defaults.map(|defaults| defaults.statements.clone()).unwrap_or_default();
        for statement in &section.children {
            if statement.is("no option") {
                let cancelled = statement.peek(2);
                statements
                    .retain(|earlier| !(earlier.is("option") && earlier.peek(1) == cancelled));
            }
            statements.push(statement);
        }
        Self { section, statements }
    }

    fn matching(&self, keywords: &'a str) -> impl DoubleEndedIterator<Item = &'a Statement> {
        self.statements.iter().copied().filter(|line| line.is(keywords))
    }

    /// Returns the last directive with one of the `|`-separated keywords. Marks its keyword as imported, so that it is
    /// not reported as unknown.
    fn take_last(&self, keywords: &'a str) -> Option<&'a Statement> {
        let line = self.matching(keywords).next_back()?;
        line.take_any_keyword(keywords);
        Some(line)
    }

    /// Whether the directive `line` comes from HAProxy's `defaults` section rather than from this section itself.
    fn is_inherited(&self, line: &Statement) -> bool {
        // Ids follow the order of the file, and `defaults` comes before the section.
        line.id <= self.section.id
    }

    /// Whether the section's last `mode` directive is `mode http`. Marks that directive as imported.
    fn is_http(&self) -> bool {
        self.take_last("mode").is_some_and(|line| matches!(line.take_word(1), Ok("http")))
    }
}

/// Converts the frontends of an HAProxy file to load balancers in `draft`. If one uses a feature that kube-vip lacks,
/// the draft is restored and the result is [`HaproxyOutcome::Kept`]. Other errors are returned.
pub(super) fn convert<'a>(file: &'a [Statement], draft: &mut Draft<'a>) -> Result<HaproxyOutcome> {
    if file.is_empty() {
        return Ok(HaproxyOutcome::Unknown);
    }

    let original_draft = draft.clone();
    match convert_frontends(file, draft) {
        Ok(outcome) => Ok(outcome),
        Err(error) => {
            *draft = original_draft;
            let Unsupported(reason) = error.downcast::<Unsupported>()?;
            Ok(HaproxyOutcome::Kept(reason))
        }
    }
}

/// Converts the enabled frontends of an HAProxy file, with their backends, to load balancers in `draft`.
fn convert_frontends<'a>(file: &'a [Statement], draft: &mut Draft<'a>) -> Result<HaproxyOutcome> {
    let EnabledSections { frontends, backends } = EnabledSections::read(file, draft)?;
    let has_global_log = has_global_log(file);

    let mut port_changes = PortChanges::default();
    for frontend in &frontends {
        frontend::convert(frontend, &backends, has_global_log, draft, &mut port_changes)?;
    }
    backend::share_affinity(&mut draft.balancers);
    Ok(HaproxyOutcome::Replaced(port_changes))
}

/// Whether a `global` section names a destination for logs.
fn has_global_log(file: &[Statement]) -> bool {
    let mut globals = file.iter().filter(|section| section.is("global"));
    globals.any(|global| global.children.iter().any(|line| line.is("log")))
}

/// The frontends and backends of a file that are not disabled.
struct EnabledSections<'a> {
    frontends: Vec<ProxySection<'a>>,
    /// By name.
    backends: BTreeMap<&'a str, ProxySection<'a>>,
}

impl<'a> EnabledSections<'a> {
    /// Collects the frontends and backends of an HAProxy file that are not disabled, each with the directives that it
    /// inherits from `defaults`. A `listen` section is both. Fails if they exceed the import's size limit.
    fn read(file: &'a [Statement], draft: &mut Draft<'_>) -> Result<Self> {
        let mut defaults = Vec::new();
        let mut frontends = Vec::new();
        let mut backends = BTreeMap::new();
        for section in file.iter().filter(|section| section.is("defaults|frontend|backend|listen"))
        {
            let proxy = ProxySection::new(section, defaults_of(section, &defaults));
            draft.count_toward_limit(section, proxy.statements.len())?;

            if section.is("defaults") {
                section.mark_imported();
                defaults.push(proxy);
                continue;
            }

            let state = proxy.take_last("disabled|enabled");
            if state.is_some_and(|line| line.is("disabled")) {
                section.ignore();
                continue;
            }

            if section.is("backend|listen") {
                backends.insert(section.name(), proxy.clone());
            }
            if section.is("frontend|listen") {
                frontends.push(proxy);
            }
        }
        Ok(Self { frontends, backends })
    }
}

/// Finds the `defaults` section that a section inherits from: the one named after `from` in its header, or else the
/// latest. A `defaults` section itself inherits only with `from`.
fn defaults_of<'a, 'p>(
    section: &Statement,
    defaults: &'p [ProxySection<'a>],
) -> Option<&'p ProxySection<'a>> {
    // The header is `KEYWORD [NAME] [from DEFAULTS]`.
    let mut from_clause = section.words.iter().skip(1).skip_while(|word| *word != "from");
    let name_after_from = from_clause.nth(1);
    match name_after_from {
        Some(name) => defaults.iter().rfind(|proxy| proxy.section.name() == name),
        None if section.is("defaults") => None,
        None => defaults.last(),
    }
}

/// Splits an HAProxy address into host and port, which is empty if there is none. Like HAProxy, it splits at the last
/// colon, even in an IPv6 address without brackets.
fn split_address(text: &str) -> (&str, &str) {
    let text = text.trim_start_matches("ipv4@").trim_start_matches("ipv6@");
    let (host, port) = match text.rsplit_once(':') {
        Some(parts) if !text.ends_with(']') => parts,
        _ => (text, ""),
    };
    (host.trim_matches(['[', ']']), port)
}

/// A time in HAProxy's format, whose default unit is the millisecond.
struct HaproxyTime(Duration);

impl FromStr for HaproxyTime {
    type Err = ();

    /// Parses an HAProxy time: a number with a unit, or a bare number of milliseconds.
    fn from_str(text: &str) -> Result<Self, ()> {
        let milliseconds = text
            .parse()
            .ok()
            .or_else(|| words::milliseconds(text))
            .or_else(|| days_in_milliseconds(text));
        milliseconds.map(Duration::from_millis).map(Self).ok_or(())
    }
}

fn days_in_milliseconds(text: &str) -> Option<u64> {
    let days: u64 = text.strip_suffix('d')?.parse().ok()?;
    days.checked_mul(86_400_000)
}
