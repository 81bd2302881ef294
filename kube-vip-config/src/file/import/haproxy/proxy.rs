//! Converts what only a proxy can do: timeouts, retries, HTTP and the log.

use anyhow::Result;

use super::{HaproxyTime, ProxySection, effects, unsupported};
use crate::file::import::map::Map;
use crate::file::import::statement::Statement;
use crate::file::proxy::{MAX_RETRIES, TIMEOUTS};

/// HAProxy's default.
const DEFAULT_RETRIES: u32 = 3;

/// The sections that handle a port's clients.
#[derive(Clone, Copy)]
pub(super) struct Sections<'a, 'p> {
    pub(super) frontend: &'p ProxySection<'a>,
    pub(super) backend: &'p ProxySection<'a>,
    /// The section `global` names a destination for logs.
    pub(super) has_global_log: bool,
}

impl<'a> Sections<'a, '_> {
    /// Whether the frontend or the backend has `mode http`. Marks the `mode` of both as imported.
    pub(super) fn is_http(self) -> bool {
        // `|` does not short-circuit, so the backend is always asked too.
        self.frontend.is_http() | self.backend.is_http()
    }

    pub(super) fn statements(self) -> impl Iterator<Item = &'a Statement> {
        self.frontend.statements.iter().chain(&self.backend.statements).copied()
    }

    pub(super) fn forwards_client_address(self) -> bool {
        self.is_http() && self.statements().any(|statement| statement.is("option forwardfor"))
    }

    /// Adds the load balancer keys that only kube-vip's TCP proxy supports: mode, timeouts, retries, logging and the
    /// client address header. `is_sticky` says that each client is tied to one server.
    pub(super) fn add_proxy_keys(self, map: Map, is_sticky: bool) -> Result<Map> {
        let retries = match self.backend.take_last("retries") {
            Some(line) => line.parse_word::<u32>(1)?,
            None => DEFAULT_RETRIES,
        };

        // To redispatch is to retry a connection on another server. HAProxy's setting matters only for sticky clients,
        // since the others may always be retried elsewhere.
        let redispatches_sticky_clients = self.redispatches_to_other_server();
        let disables_redispatch = is_sticky && !redispatches_sticky_clients;

        let timeouts = self.timeouts()?;
        let has_access_log = self.has_access_log();
        if has_access_log {
            self.report_log_format();
        }

        let map = map
            .text("mode", self.is_http().then_some("http"))
            .nested("timeouts", (!timeouts.is_empty()).then_some(timeouts))
            .number("retries", Some(retries.min(MAX_RETRIES)))
            .false_if("redispatch", disables_redispatch)
            .text("accessLog", has_access_log.then_some("text"));
        self.add_forwarded_for(map)
    }

    /// Whether HAProxy retries a failed connection of a sticky client on another server.
    fn redispatches_to_other_server(self) -> bool {
        let Some(line) = self.backend.take_last("option redispatch|redispatch") else {
            return false;
        };
        line.mark_imported();

        // `option redispatch 0` turns redispatching off.
        line.peek(2) != "0" && !self.hashes_to_same_server()
    }

    /// Whether the backend chooses servers with HAProxy's default hash, which gives a retried connection the same
    /// server again. Consistent hashing does not.
    fn hashes_to_same_server(self) -> bool {
        let balance = self.backend.take_last("balance");
        let hashes = balance.is_some_and(|line| matches!(line.peek(1), "source" | "hash"));
        hashes && !self.statements().any(|line| line.is("hash-type consistent"))
    }

    /// Converts the `timeout` directives, and their older spellings, to the keys of `timeouts`.
    fn timeouts(self) -> Result<Map> {
        let Self { frontend, backend, .. } = self;
        let mut lines_by_key = vec![
            ("connect", backend.take_last("timeout connect|timeout contimeout|contimeout")),
            ("queue", backend.take_last("timeout queue")),
            ("client", frontend.take_last("timeout client|timeout clitimeout|clitimeout")),
            ("server", backend.take_last("timeout server|timeout srvtimeout|srvtimeout")),
            ("tunnel", backend.take_last("timeout tunnel")),
            ("clientFin", frontend.take_last("timeout client-fin")),
            ("serverFin", backend.take_last("timeout server-fin")),
        ];
        if self.is_http() {
            // The HTTP timeouts come from the frontend, unless that is in TCP mode.
            let section = if frontend.is_http() { frontend } else { backend };
            lines_by_key.push(("request", section.take_last("timeout http-request")));
            lines_by_key.push(("keepAlive", section.take_last("timeout http-keep-alive")));
        }

        let mut map = Map::for_statement(frontend.section);
        for (key, line) in lines_by_key {
            let Some(line) = line else { continue };
            // The forms are `timeout client 5s` and the older `clitimeout 5s`.
            let value_index = if line.is("timeout") { 2 } else { 1 };
            let HaproxyTime(time) = line.parse_word(value_index)?;

            // Zero means no timeout.
            if !time.is_zero() {
                map = map.duration(key, Some(time.min(*TIMEOUTS.end())));
            }
        }
        Ok(map)
    }

    /// Whether the HAProxy frontend logs its connections. It does if a `log` line gives it a destination, unless a
    /// later `no log` cancels that.
    fn has_access_log(self) -> bool {
        let mut has_destination = false;
        for line in self.frontend.matching("log|no log") {
            if !line.is("log") {
                // `no log` cancels the earlier lines.
                has_destination = false;
            } else if self.has_global_log || !line.is("log global") {
                // `log global` has a destination only if the section `global` names one.
                has_destination = true;
            }
        }
        has_destination
    }

    /// Reports, at the frontend's last line about logging, that the format differs.
    fn report_log_format(self) {
        let mut lines = self.frontend.matching("log|log-format|option tcplog|option httplog");
        if let Some(line) = lines.next_back() {
            line.report_difference(effects::LOG_FORMAT);
        }
    }

    /// Converts HAProxy's `option forwardfor`, which adds the `X-Forwarded-For` header. The `except` networks of the
    /// frontend and the backend are combined. Fails on the options `header` and `if-none`, which kube-vip lacks.
    fn add_forwarded_for(self, map: Map) -> Result<Map> {
        /// The position of the first word after `option forwardfor`.
        const FIRST_OPTION: usize = 2;

        if !self.forwards_client_address() {
            return Ok(map);
        }

        let mut excepted_networks = Vec::new();
        for section in [self.frontend, self.backend] {
            let Some(line) = section.take_last("option forwardfor") else { continue };
            if line.take_option(FIRST_OPTION, "header").is_some()
                || line.take_option(FIRST_OPTION, "if-none").is_some()
            {
                return Err(unsupported(line, "`forwardfor` with `header` or `if-none`"));
            }
            excepted_networks.extend(line.take_option_value::<String>(FIRST_OPTION, "except")?);
        }
        excepted_networks.dedup();

        Ok(map.true_if("forwardedFor", true).texts("forwardedForExcept", excepted_networks))
    }
}
