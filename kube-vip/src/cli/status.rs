//! `kube-vip status`: queries the local agent.

use std::path::Path;

use anyhow::ensure;

use super::instance::Instance;
use super::output;
use crate::election::STALL_TIMEOUT;
use crate::status::condition::Scope;
use crate::status::host::{HostCommand, HostResponse, ServerReport};
use crate::status::{self, Brief, RequestError, Status, Style};

/// Show the status of the agent on this host
///
/// Shows VIPs and their owners, the hooks on each interface, and each backend's host, state, share and packet count.
/// Counters cover only this host.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip status
  kube-vip status -o wide                  Include bytes, replies and packet counters
  kube-vip status -o json | jq .vips       For scripts
  kube-vip status --service shop/web       One Service, with its addresses and backends
  kube-vip status --instance services      One of several agents on this host
  kube-vip status --alive                  Exit with an error if the agent hangs")]
pub(super) struct StatusCommand {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,

    /// Show only this Service: NAMESPACE/NAME, or NAME in any namespace
    #[arg(long, value_name = "NAME")]
    service: Option<String>,

    #[command(flatten)]
    instance: Instance,

    /// Liveness probe: fail only if the agent hangs; an agent that is still starting passes
    #[arg(long, conflicts_with_all = ["output", "service"])]
    alive: bool,

    /// For `kubectl vip`: in JSON, list only the Services and frontends that the tables may show
    #[arg(long, hide = true, conflicts_with = "service")]
    brief: bool,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum Format {
    #[default]
    Table,
    Wide,
    Json,
    Yaml,
}

/// The JSON of `kube-vip status`.
#[derive(serde::Serialize)]
struct WithServers {
    #[serde(flatten)]
    status: Status,
    #[serde(flatten)]
    report: Option<ServerReport>,
}

impl StatusCommand {
    /// Runs `kube-vip status`: prints the agent's status in the chosen format, or with `--alive` only checks that its
    /// main loop runs.
    pub(super) fn run(self) -> anyhow::Result<()> {
        if self.alive {
            return self.check_liveness();
        }

        let dir = crate::linux::run_dir();
        match self.output {
            Format::Table | Format::Wide => {
                let style = Style { wide: matches!(self.output, Format::Wide), ..output::style() };
                output::print(self.render_all(&dir, style)?.join("\n"))
            }
            Format::Json => self.print_json(&dir),
            Format::Yaml => {
                output::print(serde_saphyr::to_string(&self.fetch_with_servers(&dir)?)?)
            }
        }
    }

    /// Prints the status as JSON: shortened with `--brief`, and otherwise in full, with the report of the backend
    /// servers if the agent has one.
    fn print_json(&self, dir: &Path) -> anyhow::Result<()> {
        if self.brief {
            let brief = status::fetch_brief(dir, &self.instance.name(dir))?;
            return output::print(serde_json::to_string(&brief.status)?);
        }
        if self.has_servers(dir) {
            let status = self.fetch_with_servers(dir)?;
            return output::print(serde_json::to_string_pretty(&status)? + "\n");
        }

        // The full status may be very large, so it is copied through without being held in memory.
        output::stream(|out| {
            status::copy_json(dir, &self.instance.name(dir), self.service.as_deref(), &mut *out)?;
            Ok(writeln!(out)?)
        })
    }

    fn has_servers(&self, dir: &Path) -> bool {
        let response = status::host_command(dir, &self.instance.name(dir), HostCommand::Servers);
        matches!(response, Ok(HostResponse::Servers(report)) if !report.servers.is_empty())
    }

    /// Fetches the status, with the report of a plain host's backend servers if it has any.
    fn fetch_with_servers(&self, dir: &Path) -> Result<WithServers, RequestError> {
        let instance = self.instance.name(dir);
        let status = status::fetch_service(dir, &instance, self.service.as_deref())?;
        let report = status::fetch_servers(dir, &instance, &status);
        Ok(WithServers { status, report: (!report.servers.is_empty()).then_some(report) })
    }

    /// Fetches one instance's status, and renders it as tables.
    fn render(&self, dir: &Path, instance: &str, style: Style) -> Result<String, RequestError> {
        // A `Brief` is a status that may omit some Services and frontends. `Brief::whole` wraps one that omits none.
        let brief = match (self.output, self.service.as_deref()) {
            (Format::Table, None) => status::fetch_brief(dir, instance)?,
            (_, service) => Brief::whole(status::fetch_service(dir, instance, service)?),
        };

        // Fetch the details of the status's warnings. The status is shown without them too.
        let mut warnings = None;
        if !brief.status.warnings.is_empty() {
            let scope = Scope::Warnings { service: self.service.clone() };
            warnings = status::fetch_conditions(dir, instance, scope).ok();
        }

        let backend_servers = status::fetch_servers(dir, instance, &brief.status);
        Ok(status::render_status(
            &brief.status,
            brief.omitted,
            warnings.as_deref(),
            &backend_servers,
            style,
        ))
    }

    /// Renders the status of each selected instance. With `--service`, the instances that lack that Service are left
    /// out, as long as one has it.
    fn render_all(&self, dir: &Path, style: Style) -> Result<Vec<String>, RequestError> {
        let instances = self.instance.names(dir);
        let mut results: Vec<_> =
            instances.iter().map(|name| self.render(dir, name, style)).collect();

        if self.service.is_some() && results.iter().any(Result::is_ok) {
            // An agent refuses the request for a Service that it does not have.
            results.retain(|result| !matches!(result, Err(RequestError::Refused(_))));
        }
        results.into_iter().collect()
    }

    /// Fails if the agent's main loop has had no heartbeat for [`STALL_TIMEOUT`]. Succeeds if no agent is listening.
    fn check_liveness(&self) -> anyhow::Result<()> {
        let time_since_heartbeat =
            status::silence(&crate::linux::run_dir(), self.instance.name_or_default())?
                .unwrap_or_default();
        let seconds = time_since_heartbeat.as_secs();
        ensure!(
            time_since_heartbeat < STALL_TIMEOUT,
            "the agent's main loop has stalled for {seconds} s"
        );
        Ok(())
    }
}
