//! Converts a `virtual_server` to load balancers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;

use super::{Context, checks, seconds, take_definition};
use crate::file::import::balancer::{Balancer, Server, check_server_count};
use crate::file::import::draft::Draft;
use crate::file::import::map::Map;
use crate::file::import::messages::Level;
use crate::file::import::statement::Statement;

/// Adds a load balancer to the draft for each port of a `virtual_server`.
pub(super) fn convert<'a>(
    block: &'a Statement,
    context: Context<'_>,
    draft: &mut Draft<'a>,
) -> Result<()> {
    let vips_by_port = read_vips_by_port(block, context, draft)?;
    if vips_by_port.is_empty() {
        block.skipped.set(true);
        return Ok(());
    }

    let settings = Settings::read(block)?;
    block.report_difference("a backend without kube-vip is reached at its own address, and sees this host as its client");

    let server_count = block.all("real_server").count();
    check_server_count(block, server_count)?;

    for (port, vips) in vips_by_port {
        draft.count_toward_limit(block, block.cost())?;
        draft.count_lookups_toward_limit(block, server_count, block.children.len())?;

        let mut servers = Vec::new();
        for statement in block.all("real_server").chain(block.take_child("sorry_server")) {
            servers.push(server(statement, block, port, settings.keeps_port, context, draft)?);
        }

        let counts_connections = apply_scheduler(block, &settings.scheduler, &mut servers);
        // Only the TCP proxy can choose by open connections. It cannot be used if a server may run on this host at
        // the same port, because both would have to listen there.
        let needs_proxy = counts_connections
            && settings.protocol == "tcp"
            && !servers.iter().any(|server| may_listen_locally(server, port, draft));
        if needs_proxy {
            block.report_difference("uses the TCP proxy, to choose by open connections");
        } else if counts_connections {
            block.report_difference("connections are spread by weight, and not counted");
        }

        let map = settings.map(block, port, &vips, needs_proxy.then_some("leastconn"));
        draft.balancers.push(Balancer { map, vips, servers, needs_proxy, ..Balancer::default() });
    }
    Ok(())
}

/// What all ports of a `virtual_server` share.
struct Settings {
    protocol: String,
    /// The value of `persistence_timeout`.
    affinity: Option<Duration>,
    scheduler: String,
    /// The scheduler itself keeps a client on one server.
    hashes_clients: bool,
    /// Servers are reached at the port that the client has used.
    keeps_port: bool,
}

impl Settings {
    /// Reads the settings that all ports of a keepalived `virtual_server` share: protocol, persistence, IPVS scheduler
    /// and forwarding method.
    fn read(block: &Statement) -> Result<Self> {
        let protocol =
            block.value::<String>("protocol")?.map_or("tcp".to_owned(), |name| name.to_lowercase());
        let affinity = persistence_timeout(block)?;
        let scheduler = block.value("lb_algo|lvs_sched")?.unwrap_or("wlc".to_owned());

        // Source and Maglev hashing keep a client on one server, unless they hash its port too.
        let hashes_port = block.take_child("sh-port|mh-port").is_some();
        let hashes_clients = !hashes_port && matches!(scheduler.as_str(), "sh" | "mh");

        // Direct routing and tunnels cannot change the port.
        let keeps_port =
            block.value::<String>("lb_kind|lvs_method")?.is_some_and(|method| method != "NAT");
        Ok(Self { protocol, affinity, scheduler, hashes_clients, keeps_port })
    }

    /// The keys of one port's load balancer, other than its addresses and servers.
    fn map(&self, block: &Statement, port: u16, vips: &[IpAddr], algorithm: Option<&str>) -> Map {
        let protocol = &self.protocol;
        let has_affinity = self.affinity.is_some() || self.hashes_clients;
        let affinity_timeout = self.affinity.map(|timeout| timeout.min(Duration::from_hours(24)));
        Map::of(block)
            .text("name", vips.first().map(|vip| format!("{protocol}-{vip}-{port}")))
            .text("type", Some(protocol))
            .number("port", Some(port))
            .text("algorithm", algorithm)
            .text("sessionAffinity", has_affinity.then_some("ClientIP"))
            .duration("sessionAffinityTimeout", affinity_timeout)
    }
}

/// Reads for how long keepalived sends a client to the same server. Returns `None` if that is off.
fn persistence_timeout(block: &Statement) -> Result<Option<Duration>> {
    /// keepalived's timeout if the directive has no value.
    const DEFAULT_TIMEOUT: Duration = Duration::from_secs(360);

    let directive = block.take_child("persistence_timeout");
    if directive.is_some_and(|line| line.peek(1).is_empty()) {
        return Ok(Some(DEFAULT_TIMEOUT));
    }
    Ok(seconds(block, "persistence_timeout")?.filter(|timeout| !timeout.is_zero()))
}

fn may_listen_locally(server: &Server<'_>, port: u16, draft: &Draft<'_>) -> bool {
    server.port == Some(port)
        && server.host.parse().ok().is_none_or(|address| draft.is_local(address))
}

/// Expresses an IPVS scheduler in weights and backups. Returns whether it chooses by open connections.
fn apply_scheduler(block: &Statement, scheduler: &str, servers: &mut [Server<'_>]) -> bool {
    match scheduler {
        // These ignore weights, except for 0.
        "rr" | "lc" => {
            for server in servers.iter_mut() {
                server.weight = server.weight.min(1);
            }
        }
        // Failover uses only the available server with the highest weight.
        "fo" => {
            servers.sort_by_key(|server| (server.is_backup, std::cmp::Reverse(server.weight)));
            for server in servers.iter_mut().skip(1) {
                server.is_backup = true;
            }
        }
        "dh" | "lblc" | "lblcr" | "ovf" => block.report_breaking(format!(
            "{scheduler} is not supported, so connections are spread by weight"
        )),
        _ => {}
    }

    // keepalived replaces an unknown name with wlc, which counts connections.
    let counts_connections = !["rr", "wrr", "sh", "mh"].contains(&scheduler);
    let has_choice = servers.iter().filter(|server| !server.is_backup).count() > 1;
    counts_connections && has_choice
}

/// Reads the addresses of a `virtual_server` or of its group, and groups them by port. Entries without a port, and
/// addresses that are not VIPs, are left out with a warning.
fn read_vips_by_port(
    block: &Statement,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<BTreeMap<u16, Vec<IpAddr>>> {
    let mut vips_by_port: BTreeMap<u16, Vec<IpAddr>> = BTreeMap::new();
    for Frontend { line, address_index } in frontends(block, context.file)? {
        let port_index = address_index + 1;
        if line.peek(address_index) == "fwmark" || matches!(line.peek(port_index), "" | "0") {
            line.omit(
                Level::Breaking,
                "only an address with a port can be balanced; add a load balancer for each port",
            );
            continue;
        }

        line.mark_imported();
        let addresses = range(line.take_word(address_index)?)
            .ok_or_else(|| line.error("expected an IP address, or a range of up to 256"))?;
        draft.count_toward_limit(line, addresses.len())?;

        for address in addresses {
            draft.add_vip_if_missing(line, address);
            if draft.vips.contains(&address) {
                let port = line.parse(port_index)?;
                vips_by_port.entry(port).or_default().push(address);
            } else {
                line.report_breaking(format!(
                    "not imported, because no vrrp_instance has {address}"
                ));
            }
        }
    }
    Ok(vips_by_port)
}

/// A statement that names an address and a port.
struct Frontend<'a> {
    line: &'a Statement,
    /// The index of the word with the address, which the port follows.
    address_index: usize,
}

/// The lines that give a `virtual_server`'s addresses and ports: the entries of the `virtual_server_group` that it
/// names, or else its own first line.
fn frontends<'a>(block: &'a Statement, file: &'a [Statement]) -> Result<Vec<Frontend<'a>>> {
    let Some(name) = block.argument::<String>(1, "group")? else {
        return Ok(vec![Frontend { line: block, address_index: 1 }]);
    };
    let group = take_definition(file, "virtual_server_group", &name)
        .ok_or_else(|| block.error("there is no virtual_server_group of this name"))?;
    Ok(group.children.iter().map(|line| Frontend { line, address_index: 0 }).collect())
}

/// Converts `real_server ADDRESS [PORT]` or `sorry_server`. With `keeps_port`, it is reached at `front_port` in any case.
fn server<'a>(
    statement: &'a Statement,
    service: &Statement,
    front_port: u16,
    keeps_port: bool,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Server<'a>> {
    let lacks_port = statement.take_word(2).unwrap_or("0") == "0";
    let port = if lacks_port || keeps_port { front_port } else { statement.parse(2)? };
    let address = SocketAddr::new(statement.parse(1)?, port);
    // The agent puts the host's address in place of `localhost`.
    let host =
        if address.ip().is_loopback() { "localhost".to_owned() } else { address.ip().to_string() };

    Ok(Server {
        statement,
        host,
        port: Some(port),
        max_connections: None,
        weight: statement.value("weight")?.unwrap_or(1),
        is_backup: statement.is("sorry_server"),
        keeps_clients: false,
        check: checks::convert(statement, service, address, context, draft)?,
    })
}

/// Expands a keepalived address range, such as `10.0.0.3-10` or `fd00::3-a`, or parses a single address. Returns `None`
/// if it is invalid or has more than 256 addresses.
fn range(text: &str) -> Option<Vec<IpAddr>> {
    let Some((first, last)) = text.split_once('-') else { return Some(vec![text.parse().ok()?]) };
    let last_separator = first.rfind(['.', ':'])?;
    let (prefix, first) = first.split_at(last_separator + 1);

    let is_decimal = prefix.ends_with('.');
    let radix = if is_decimal { 10 } else { 16 };
    let first = u16::from_str_radix(first, radix).ok()?;
    let last = u16::from_str_radix(last, radix).ok()?;
    let numbers = first..=last;
    if !(1..=256).contains(&numbers.len()) {
        return None;
    }

    let mut addresses = Vec::new();
    for number in numbers {
        let address =
            if is_decimal { format!("{prefix}{number}") } else { format!("{prefix}{number:x}") };
        addresses.push(address.parse().ok()?);
    }
    Some(addresses)
}
