//! Converts what only a proxy can do: timeouts, retries, HTTP and the log.

use anyhow::Result;

use super::{Proxy, Time, effects, out_of_scope};
use crate::file::import::map::Map;
use crate::file::import::statement::Statement;
use crate::file::proxy::{MAX_RETRIES, TIMEOUTS};

/// HAProxy's default.
const RETRIES: u32 = 3;

/// The sections that handle a port's clients.
#[derive(Clone, Copy)]
pub(super) struct Sections<'a, 'p> {
    pub(super) frontend: &'p Proxy<'a>,
    pub(super) backend: &'p Proxy<'a>,
    /// The section `global` names a destination for logs.
    pub(super) has_global_log: bool,
}

impl<'a> Sections<'a, '_> {
    pub(super) fn is_http(self) -> bool {
        // Both are asked, so that both directives count as imported.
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
        let retries =
            self.backend.take_last("retries").map(|line| line.parse::<u32>(1)).transpose()?;
        // A client that belongs to no server may always be retried on another.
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
            .number("retries", Some(retries.unwrap_or(RETRIES).min(MAX_RETRIES)))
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
        let mut rows = vec![
            ("connect", backend.take_last("timeout connect|timeout contimeout|contimeout")),
            ("queue", backend.take_last("timeout queue")),
            ("client", frontend.take_last("timeout client|timeout clitimeout|clitimeout")),
            ("server", backend.take_last("timeout server|timeout srvtimeout|srvtimeout")),
            ("tunnel", backend.take_last("timeout tunnel")),
            ("clientFin", frontend.take_last("timeout client-fin")),
            ("serverFin", backend.take_last("timeout server-fin")),
        ];
        if self.is_http() {
            // A frontend in TCP mode leaves these to its backend.
            let section = if frontend.is_http() { frontend } else { backend };
            rows.push(("request", section.take_last("timeout http-request")));
            rows.push(("keepAlive", section.take_last("timeout http-keep-alive")));
        }

        let mut map = Map::of(frontend.section);
        for (key, line) in rows {
            let Some(line) = line else { continue };
            // The forms are `timeout client 5s` and the older `clitimeout 5s`.
            let value_index = if line.is("timeout") { 2 } else { 1 };
            let Time(time) = line.parse(value_index)?;

            // Zero means no timeout.
            if !time.is_zero() {
                map = map.duration(key, Some(time.min(*TIMEOUTS.end())));
            }
        }
        Ok(map)
    }

    /// Whether the frontend logs its connections.
    fn has_access_log(self) -> bool {
        let mut logs = false;
        for line in self.frontend.matching("log|no log") {
            if !line.is("log") {
                // `no log` cancels the earlier lines.
                logs = false;
            } else if self.has_global_log || !line.is("log global") {
                // `log global` has a destination only if the section `global` names one.
                logs = true;
            }
        }
        logs
    }

    /// Reports, at the frontend's last line about logging, that the format differs.
    fn report_log_format(self) {
        let mut lines = self.frontend.matching("log|log-format|option tcplog|option httplog");
        if let Some(line) = lines.next_back() {
            line.report_difference(effects::LOG_FORMAT);
        }
    }

    /// Converts HAProxy's `option forwardfor`, which adds the `X-Forwarded-For` header. The `except` networks of the
    /// frontend and the backend are combined.
    fn add_forwarded_for(self, map: Map) -> Result<Map> {
        if !self.forwards_client_address() {
            return Ok(map);
        }

        let mut except = Vec::new();
        for section in [self.frontend, self.backend] {
            let Some(line) = section.take_last("option forwardfor") else { continue };
            if line.take_option(2, "header").is_some() || line.take_option(2, "if-none").is_some() {
                return Err(out_of_scope(line, "`forwardfor` with `header` or `if-none`"));
            }
            except.extend(line.argument::<String>(2, "except")?);
        }
        except.dedup();

        Ok(map.switch("forwardedFor", true).texts("forwardedForExcept", except))
    }
}
