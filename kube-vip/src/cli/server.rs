//! `kube-vip server`: takes a plain host's servers out of service, and back.

use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::instance::Instance;
use super::output::{self, Format};
use crate::linux::run_dir;
use crate::status;
use crate::status::host::{HostCommand, HostResponse, ServerFilter, ServerMode, ServerReport};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// List, drain, disable and enable the servers of a plain host's load balancers
///
/// A change applies to this host only, so repeat it on the others. It ends no connection, and lasts until it is undone
/// or the host reboots.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip server list
  kube-vip server drain 10.0.0.5 && kube-vip server wait 10.0.0.5 --timeout 300
  kube-vip server enable 10.0.0.5
  kube-vip server disable 10.0.0.5:8080 --balancer web")]
pub(super) struct Server {
    #[command(subcommand)]
    action: Action,

    #[command(flatten)]
    instance: Instance,

    /// Output format
    #[arg(short, long, value_enum, default_value_t, global = true)]
    output: Format,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show each server's state and open connections
    List,
    /// Give a server no new clients; a proxy's clients with session affinity still get it
    Drain(Selection),
    /// Give a server no new connections at all
    Disable(Selection),
    /// Undo `drain` or `disable`
    Enable(Selection),
    /// Wait until a server has no open connections
    Wait {
        #[command(flatten)]
        selection: Selection,

        /// Fail after this many seconds [default: never]
        #[arg(long, value_name = "SECONDS")]
        timeout: Option<u32>,
    },
}

#[derive(Debug, clap::Args)]
struct Selection {
    /// The server; without a port, all servers at the address
    #[arg(value_name = "ADDRESS[:PORT]", value_parser = parse_server)]
    server: (IpAddr, Option<u16>),

    /// Only in the load balancer with this name [default: in all]
    #[arg(long, value_name = "NAME")]
    balancer: Option<String>,
}

impl Server {
    pub(super) fn run(self) -> Result<()> {
        let instance = self.instance.name(&run_dir());
        let report = match self.action {
            Action::List => request(&instance, HostCommand::Servers)?,
            Action::Drain(selection) => {
                set_mode(&instance, &selection.filter(), ServerMode::Drained)?
            }
            Action::Disable(selection) => {
                set_mode(&instance, &selection.filter(), ServerMode::Disabled)?
            }
            Action::Enable(selection) => {
                set_mode(&instance, &selection.filter(), ServerMode::Enabled)?
            }
            Action::Wait { selection, timeout } => wait(&instance, &selection.filter(), timeout)?,
        };

        output::print(match self.output {
            Format::Json => serde_json::to_string_pretty(&report.servers)? + "\n",
            Format::Text if report.servers.is_empty() => "no servers\n".to_owned(),
            Format::Text => report.render(output::style()),
        })
    }
}

impl Selection {
    fn filter(self) -> ServerFilter {
        let (address, port) = self.server;
        ServerFilter { address, port, balancer: self.balancer }
    }
}

fn parse_server(text: &str) -> Result<(IpAddr, Option<u16>)> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok((address.ip(), Some(address.port())));
    }

    let address = text.parse().ok().context("expected an address from `kube-vip server list`")?;
    Ok((address, None))
}

fn request(instance: &str, command: HostCommand) -> Result<ServerReport> {
    match status::host_command(&run_dir(), instance, command)? {
        HostResponse::Servers(report) => Ok(report),
        HostResponse::Failed(reason) | HostResponse::Refused(reason) => bail!(reason),
        _ => bail!("the agent has sent an unexpected response"),
    }
}

fn select(mut report: ServerReport, filter: &ServerFilter) -> ServerReport {
    report.servers.retain(|server| filter.matches(&server.balancer, server.address));
    report
}

fn fetch_matching(instance: &str, filter: &ServerFilter) -> Result<ServerReport> {
    Ok(select(request(instance, HostCommand::Servers)?, filter))
}

fn set_mode(instance: &str, filter: &ServerFilter, mode: ServerMode) -> Result<ServerReport> {
    let report = request(instance, HostCommand::SetMode { servers: filter.clone(), mode })?;
    Ok(select(report, filter))
}

/// Polls until the selected servers have no open connections. `timeout` is in seconds.
fn wait(instance: &str, filter: &ServerFilter, timeout: Option<u32>) -> Result<ServerReport> {
    let started = Instant::now();
    let mut report = fetch_matching(instance, filter)?;

    // An empty first report means a typing error. A later one may be empty, because a server that was removed from the
    // configuration is listed only until its last connection ends.
    ensure!(!report.servers.is_empty(), filter.describe_no_match());

    loop {
        let open = count_connections(&report)?;
        if open == 0 {
            return Ok(report);
        }

        if let Some(seconds) = timeout
            && started.elapsed().as_secs() >= u64::from(seconds)
        {
            bail!("timed out after {seconds} s; {} has open connections: {open}", filter.address);
        }
        sleep(POLL_INTERVAL);
        report = fetch_matching(instance, filter)?;
    }
}

/// The total of the servers' open connections. Fails if this host cannot count those of some server.
fn count_connections(report: &ServerReport) -> Result<u64> {
    let mut total = 0;
    for server in &report.servers {
        let address = server.address;
        total += match (server.connections, &server.counted_on) {
            (Some(count), _) => count,
            (None, Some(host)) => {
                bail!("{host} counts the connections of {address}; run this there")
            }
            (None, None) => bail!("without eBPF, the connections of {address} cannot be counted"),
        };
    }
    Ok(total)
}
