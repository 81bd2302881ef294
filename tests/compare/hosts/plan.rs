//! A `listen` section and what happens to it, as in `mode=http servers=1,2,b; 3+0.8 refuse s1; 9 upgrade`.

use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;

use crate::names::parse;
use crate::time::Millis;

pub(super) const MAX_SERVERS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Balance {
    Roundrobin,
    Leastconn,
    Source,
    /// Round robin with `stick on src`.
    Stick,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Check {
    None,
    Tcp,
    Http,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    Weight(u8),
    Backup,
    Absent,
}

/// Timeouts are in seconds. A zero limit or timeout is left out of the file.
#[derive(Clone, Debug)]
pub(super) struct Section {
    pub is_http: bool,
    pub is_ipv6: bool,
    pub is_wildcard: bool,
    pub is_removed: bool,
    pub balance: Balance,
    pub servers: Vec<Server>,
    pub check: Check,
    pub retries: u8,
    pub redispatches: bool,
    pub maxconn: usize,
    /// For both client and server.
    pub timeout: u8,
    pub queue_timeout: u8,
    pub tunnel_timeout: u8,
    pub keep_alive_timeout: u8,
}

impl Default for Section {
    fn default() -> Self {
        Self {
            is_http: false,
            is_ipv6: false,
            is_wildcard: false,
            is_removed: false,
            balance: Balance::Roundrobin,
            servers: vec![Server::Weight(1); MAX_SERVERS],
            check: Check::None,
            retries: 3,
            redispatches: false,
            maxconn: 0,
            timeout: 30,
            queue_timeout: 0,
            tunnel_timeout: 0,
            keep_alive_timeout: 0,
        }
    }
}

impl Section {
    fn set(&mut self, setting: &str) -> Result<()> {
        match setting.split_once('=').unwrap_or((setting, "")) {
            ("mode", value @ ("tcp" | "http")) => self.is_http = value == "http",
            ("ip", value @ ("4" | "6")) => self.is_ipv6 = value == "6",
            ("bind", value @ ("vip" | "any")) => self.is_wildcard = value == "any",
            ("redispatch", value @ ("yes" | "no")) => self.redispatches = value == "yes",
            ("balance", value) => self.balance = parse(value)?,
            ("servers", value) => self.servers = servers(value)?,
            ("check", value) => self.check = parse(value)?,
            ("retries", value) => self.retries = value.parse()?,
            ("maxconn", value) => self.maxconn = value.parse()?,
            ("timeout", value) => self.timeout = value.parse()?,
            ("queue", value) => self.queue_timeout = value.parse()?,
            ("tunnel", value) => self.tunnel_timeout = value.parse()?,
            ("keep-alive", value) => self.keep_alive_timeout = value.parse()?,
            _ => bail!("unknown setting or value"),
        }
        Ok(())
    }

    pub(super) fn server(&self, index: usize) -> Server {
        if self.is_removed {
            return Server::Absent;
        }
        self.servers.get(index).copied().unwrap_or(Server::Absent)
    }
}

fn servers(list: &str) -> Result<Vec<Server>> {
    let mut servers = Vec::new();
    for word in list.split(',') {
        servers.push(match word {
            "b" => Server::Backup,
            "-" => Server::Absent,
            weight => Server::Weight(weight.parse()?),
        });
    }
    ensure!(servers.len() <= MAX_SERVERS, "more than {MAX_SERVERS} servers");
    Ok(servers)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum ServerAction {
    /// Stops listening, but keeps its connections.
    Refuse,
    Crash,
    PowerOff,
    FailCheck,
    Drain,
    Disable,
}

/// These affect all sections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum HostAction {
    Reload,
    Upgrade,
    StopMaster,
    KillMaster,
}

#[derive(Clone, Debug)]
pub(super) enum Action {
    Server(ServerAction, usize),
    Host(HostAction),
    /// Replaces the section in the file.
    Edit(Section),
    Ban,
}

#[derive(Clone, Debug)]
pub(super) struct Step {
    pub start: Millis,
    /// When the action is undone.
    pub end: Option<Millis>,
    pub action: Action,
}

#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub text: String,
    pub section: Section,
    pub steps: Vec<Step>,
}

impl Scenario {
    pub(super) fn has_maxconn(&self) -> bool {
        let adds_it =
            |step: &Step| matches!(&step.action, Action::Edit(section) if section.maxconn > 0);
        self.section.maxconn > 0 || self.steps.iter().any(adds_it)
    }

    /// The same scenario, with the servers' faults later by `delay`.
    pub(super) fn with_delayed_faults(&self, delay: Millis) -> Self {
        let mut scenario = self.clone();
        for step in &mut scenario.steps {
            if matches!(step.action, Action::Server(..)) {
                step.start += delay;
                step.end = step.end.map(|end| end + delay);
            }
        }
        scenario
    }

    pub(super) fn has_ban(&self) -> bool {
        self.steps.iter().any(|step| matches!(step.action, Action::Ban))
    }
}

impl FromStr for Scenario {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut parts = text.split(';');

        let mut section = Section::default();
        for setting in parts.next().unwrap_or_default().split_whitespace() {
            section.set(setting).with_context(|| format!("invalid setting {setting:?}"))?;
        }

        let mut edited = section.clone();
        let mut steps = Vec::new();
        for part in parts {
            steps.push(step(part, &mut edited).with_context(|| format!("invalid step {part:?}"))?);
        }
        Ok(Self { text: text.to_owned(), section, steps })
    }
}

fn step(text: &str, section: &mut Section) -> Result<Step> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let (time, words) = words.split_first().context("expected START[+LENGTH] ACTION")?;

    let action = match *words {
        ["ban"] => Action::Ban,
        ["remove"] => {
            section.is_removed = true;
            Action::Edit(section.clone())
        }
        ["set", setting] => {
            let is_fixed = setting.starts_with("mode=") || setting.starts_with("ip=");
            ensure!(!is_fixed, "`mode` and `ip` cannot change");
            section.set(setting)?;
            Action::Edit(section.clone())
        }
        [action] => Action::Host(parse(action)?),
        [action, "s1"] => Action::Server(parse(action)?, 0),
        [action, "s2"] => Action::Server(parse(action)?, 1),
        [action, "s3"] => Action::Server(parse(action)?, 2),
        _ => bail!("unknown action or server"),
    };

    let Some((start, length)) = time.split_once('+') else {
        return Ok(Step { start: millis(time)?, end: None, action });
    };
    let can_end =
        matches!(action, Action::Server(..) | Action::Ban | Action::Host(HostAction::StopMaster));
    ensure!(can_end, "this action takes no length");

    let start = millis(start)?;
    Ok(Step { start, end: Some(start + millis(length)?), action })
}

fn millis(seconds: &str) -> Result<Millis> {
    Ok((seconds.parse::<f64>()? * 1000.0).round() as Millis)
}
