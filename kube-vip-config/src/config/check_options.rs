//! What a health check can do beyond connecting, or expecting a range of HTTP statuses.

use std::fmt::Write as _;
use std::time::Duration;

use regex::bytes::{Regex, RegexBuilder};

use super::vrrp::Command;
use super::{ProxyProtocol, Trust};

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CheckOptions {
    /// Replaces the period while the backend is down.
    pub down_period: Option<Duration>,
    /// Replaces the period while results contradict the backend's state.
    pub fast_period: Option<Duration>,
    /// The period counts from the end of a check instead of its start.
    pub is_period_from_end: bool,
    pub proxy_protocol: Option<ProxyProtocol>,
    /// For a dialogue or a database. An HTTP probe has its own.
    pub tls: Option<Trust>,
    /// The name that `tls` asks for and verifies. Without one, any name passes.
    pub server_name: Option<String>,
    pub test: Option<Test>,
    /// An HTTP probe uses version 1.0, and sends a Host header only if it has a name.
    pub is_http_1_0: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Test {
    /// Refines an HTTP probe.
    Http(HttpTest),
    Dialogue(Vec<Step>),
    /// Reads the greeting, and logs in if there is a user.
    MySql {
        user: Option<String>,
    },
    PostgreSql {
        user: String,
    },
    /// Any TLS answer passes, even an alert.
    TlsHello,
    Command(Command),
    /// At least `count` local processes have this name, or a command line that starts with it.
    Process {
        name: String,
        count: u32,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HttpTest {
    pub method: Option<String>,
    /// `Name: value` lines.
    pub headers: Vec<String>,
    /// Healthy ranges in addition to the probe's.
    pub statuses: Vec<(u16, u16)>,
    pub body: Option<Pattern>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Step {
    Send(Vec<u8>),
    Expect(Pattern),
}

/// A regular expression over bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pattern {
    pub regex: String,
    /// A match fails the check.
    pub is_forbidden: bool,
}

impl Pattern {
    /// The regular expression that matches exactly these bytes. Those that are not printable ASCII become `\xNN`.
    pub fn escape(bytes: &[u8]) -> String {
        let mut escaped = String::new();
        for &byte in bytes {
            let is_printable = byte == b' ' || byte.is_ascii_graphic();
            if is_printable {
                escaped += &regex::escape(&char::from(byte).to_string());
            } else {
                let _ = write!(escaped, r"\x{byte:02x}");
            }
        }
        escaped
    }

    /// Compiles the expression for matching bytes. The error is the last line of the regex crate's message, which has
    /// the reason without the quoted pattern.
    pub fn compile(&self) -> Result<Regex, String> {
        const MAX_COMPILED_BYTES: usize = 1 << 20;

        let compiled =
            RegexBuilder::new(&self.regex).unicode(false).size_limit(MAX_COMPILED_BYTES).build();
        compiled.map_err(|error| {
            let message = error.to_string();
            let last_line = message.lines().last().unwrap_or_default();
            last_line.replace("error: ", "")
        })
    }
}
