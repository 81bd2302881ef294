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

/// What becomes of HAProxy.
pub(super) enum Fate {
    /// Its file was not given.
    Unknown,
    Replaced(Ports),
    /// With the reason.
    Kept(String),
}

/// What becomes of HAProxy's ports.
#[derive(Default)]
pub(super) struct Ports {
    /// Those that have no listening socket on a backup host.
    pub(super) without_listener: BTreeSet<u16>,
    /// Those of its pages for statistics and monitoring.
    pub(super) closed: BTreeSet<u16>,
    /// The paths of its statistics on imported ports, in lower case.
    pub(super) closed_paths: BTreeSet<String>,
}

/// Ends the conversion with [`Fate::Kept`].
#[derive(Debug)]
struct OutOfScope(String);

impl Display for OutOfScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn out_of_scope(statement: &Statement, what: impl Display) -> Error {
    Error::msg(OutOfScope(
        statement.error(format!("kube-vip has no equivalent of {what}")).to_string(),
    ))
}

/// The directives of a section, after those of its `defaults`.
#[derive(Clone)]
struct Proxy<'a> {
    section: &'a Statement,
    statements: Vec<&'a Statement>,
}

impl<'a> Proxy<'a> {
    /// Appends a section's directives to those of its `defaults`. `no option X` removes an earlier `option X`.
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

    /// Imports the last directive with one of the keywords.
    fn get(&self, keywords: &'a str) -> Option<&'a Statement> {
        let line = self.matching(keywords).next_back()?;
        keywords.split('|').any(|keyword| line.take(keyword)).then_some(line)
    }

    fn is_http(&self) -> bool {
        self.get("mode").is_some_and(|line| matches!(line.word(1), Ok("http")))
    }
}

/// Converts all frontends. If one needs HAProxy, the draft is restored and the result is [`Fate::Kept`].
pub(super) fn convert<'a>(file: &'a [Statement], draft: &mut Draft<'a>) -> Result<Fate> {
    if file.is_empty() {
        return Ok(Fate::Unknown);
    }

    let before = draft.clone();
    match convert_frontends(file, draft) {
        Ok(fate) => Ok(fate),
        Err(error) => {
            *draft = before;
            let OutOfScope(reason) = error.downcast::<OutOfScope>()?;
            Ok(Fate::Kept(reason))
        }
    }
}

/// Resolves each section's `defaults`, and converts the enabled frontends with their backends.
fn convert_frontends<'a>(file: &'a [Statement], draft: &mut Draft<'a>) -> Result<Fate> {
    let mut defaults = Vec::new();
    let mut frontends = Vec::new();
    let mut backends = BTreeMap::new();
    for section in file.iter().filter(|section| section.is("defaults|frontend|backend|listen")) {
        let proxy = Proxy::new(section, defaults_of(section, &defaults));
        draft.reserve(section, proxy.statements.len())?;

        if section.is("defaults") {
            section.take_all();
            defaults.push(proxy);
        } else if proxy.get("disabled|enabled").is_some_and(|line| line.is("disabled")) {
            section.ignore();
        } else {
            if section.is("backend|listen") {
                backends.insert(section.peek(1), proxy.clone());
            }
            if section.is("frontend|listen") {
                frontends.push(proxy);
            }
        }
    }

    let mut globals = file.iter().filter(|section| section.is("global"));
    let has_global_log = globals.any(|global| global.children.iter().any(|line| line.is("log")));

    let mut ports = Ports::default();
    for frontend in &frontends {
        frontend::convert(frontend, &backends, has_global_log, draft, &mut ports)?;
    }
    backend::share_affinity(&mut draft.balancers);
    Ok(Fate::Replaced(ports))
}

/// Which of the earlier `defaults` sections a section inherits from.
fn defaults_of<'a, 'p>(section: &Statement, defaults: &'p [Proxy<'a>]) -> Option<&'p Proxy<'a>> {
    let name_after_from = section.words.iter().skip(1).skip_while(|word| *word != "from").nth(1);
    match name_after_from {
        Some(name) => defaults.iter().rfind(|proxy| proxy.section.peek(1) == name),
        None if section.is("defaults") => None,
        None => defaults.last(),
    }
}

/// HAProxy splits at the last colon, even without brackets.
fn split_address(text: &str) -> (&str, &str) {
    let text = text.trim_start_matches("ipv4@").trim_start_matches("ipv6@");
    let (host, port) = match text.rsplit_once(':') {
        Some(parts) if !text.ends_with(']') => parts,
        _ => (text, ""),
    };
    (host.trim_matches(['[', ']']), port)
}

/// A time in HAProxy's format, whose default unit is the millisecond.
struct Time(Duration);

impl FromStr for Time {
    type Err = ();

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
