//! Converts a `virtual_server` to load balancers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;

use super::{Context, checks, take_definition, take_seconds};
use crate::file::import::balancer::{Balancer, Server, check_server_count};
use crate::file::import::draft::Draft;
use crate::file::import::map::Map;
use crate::file::import::messages::Level;
use crate::file::import::statement::Statement;

/// Adds a load balancer to the draft for each port of keepalived's `virtual_server` block. If it has no usable address
/// and port, the block is omitted.
pub(super) fn convert<'a>(
    block: &'a Statement,
    context: Context<'_>,
    draft: &mut Draft<'a>,
) -> Result<()> {
    let vips_by_port = read_vips_by_port(block, context, draft)?;
    if vips_by_port.is_empty() {
        // Unlike `omit`, this keeps the notes that say why the addresses are unusable.
        block.is_omitted.set(true);
        return Ok(());
    }

    let settings = Settings::read(block)?;
    block.report_difference("a backend without kube-vip is reached at its own address, and sees this host as its client");

    let server_count = block.take_children("real_server").count();
    check_server_count(block, server_count)?;

    for (port, vips) in vips_by_port {
        // The block is converted again for each port, so it counts each time toward the import's size limit. So does
        // the work for its servers, each of which scans all of the block's statements for its settings.
        draft.count_toward_limit(block, block.cost())?;
        draft.count_lookups_toward_limit(block, server_count, block.children.len())?;

        let balancer = balancer_for_port(block, &settings, port, vips, context, draft)?;
        draft.balancers.push(balancer);
    }
    Ok(())
}

/// Builds the load balancer for one port of keepalived's `virtual_server` block. It uses the TCP proxy only if the
/// scheduler chooses servers by their open connections, which the kernel's balancer cannot do.
fn balancer_for_port<'a>(
    block: &'a Statement,
    settings: &Settings,
    port: u16,
    vips: Vec<IpAddr>,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Balancer<'a>> {
    let mut servers = Vec::new();
    for line in block.take_children("real_server").chain(block.take_child("sorry_server")) {
        servers.push(convert_server(line, block, port, settings.keeps_port, context, draft)?);
    }
    apply_scheduler(block, &settings.scheduler, &mut servers);

    // The proxy cannot be used if a server may run on this host at the same port, because both would listen there.
    let counts_connections = chooses_by_open_connections(&settings.scheduler, &servers);
    let needs_proxy = counts_connections
        && settings.protocol == "tcp"
        && !servers.iter().any(|server| may_listen_locally(server, port, draft));
    if needs_proxy {
        block.report_difference("uses the TCP proxy, to choose by open connections");
    } else if counts_connections {
        block.report_difference("connections are spread by weight, and not counted");
    }

    let map = settings.balancer_keys(block, port, &vips, needs_proxy.then_some("leastconn"));
    Ok(Balancer { map, vips, servers, needs_proxy, ..Balancer::default() })
}

/// What all ports of a `virtual_server` share.
struct Settings {
    protocol: String,
    /// For how long a client keeps its server.
    persistence_timeout: Option<Duration>,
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
        let protocol = block
            .take_value::<String>("protocol")?
            .map_or("tcp".to_owned(), |name| name.to_lowercase());
        let persistence_timeout = persistence_timeout(block)?;
        let scheduler = block.take_value("lb_algo|lvs_sched")?.unwrap_or("wlc".to_owned());

        // Source and Maglev hashing keep a client on one server, unless they hash its port too.
        let hashes_port = block.take_child("sh-port|mh-port").is_some();
        let hashes_clients = !hashes_port && matches!(scheduler.as_str(), "sh" | "mh");

        // Direct routing and tunnels cannot change the port.
        let keeps_port =
            block.take_value::<String>("lb_kind|lvs_method")?.is_some_and(|method| method != "NAT");
        Ok(Self { protocol, persistence_timeout, scheduler, hashes_clients, keeps_port })
    }

    /// Builds the YAML keys of the load balancer for one port of the `virtual_server` `block`, other than its addresses
    /// and servers. It is named after its protocol, first VIP and port.
    fn balancer_keys(
        &self,
        block: &Statement,
        port: u16,
        vips: &[IpAddr],
        algorithm: Option<&str>,
    ) -> Map {
        let protocol = &self.protocol;
        let has_affinity = self.persistence_timeout.is_some() || self.hashes_clients;
        let affinity_timeout =
            self.persistence_timeout.map(|timeout| timeout.min(Duration::from_hours(24)));
        Map::for_statement(block)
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
    Ok(take_seconds(block, "persistence_timeout")?.filter(|timeout| !timeout.is_zero()))
}

/// Whether a server may listen at `port` on this host: its address is a local one, or a name such as `localhost`.
fn may_listen_locally(server: &Server<'_>, port: u16, draft: &Draft<'_>) -> bool {
    if server.port != Some(port) {
        return false;
    }
    match server.host.parse::<IpAddr>() {
        Ok(address) => draft.is_local(address),
        Err(_) => true,
    }
}

/// Changes the servers' weights and backups to imitate an IPVS scheduler. Warns at `block` about a scheduler that
/// kube-vip cannot imitate.
fn apply_scheduler(block: &Statement, scheduler: &str, servers: &mut [Server<'_>]) {
    match scheduler {
        // Round robin and least connections ignore weights, except for 0.
        "rr" | "lc" => {
            for server in servers {
                server.weight = server.weight.min(1);
            }
        }
        // Failover uses only the available server with the highest weight, so the others become its backups.
        "fo" => {
            servers.sort_by_key(|server| (server.is_backup, std::cmp::Reverse(server.weight)));
            for server in servers.iter_mut().skip(1) {
                server.is_backup = true;
            }
        }
        "dh" | "lblc" | "lblcr" | "ovf" => {
            block.report_breaking(format!("{scheduler} is not supported, and is treated as wlc"));
        }
        _ => {}
    }
}

/// Whether an IPVS scheduler counts open connections, and has several regular servers to choose from.
fn chooses_by_open_connections(scheduler: &str, servers: &[Server<'_>]) -> bool {
    // An unknown name counts too, because keepalived replaces it with wlc (weighted least connections).
    let counts_connections = !["rr", "wrr", "sh", "mh"].contains(&scheduler);
    let has_choice = servers.iter().filter(|server| !server.is_backup).count() > 1;
    counts_connections && has_choice
}

/// Reads the addresses of keepalived's `virtual_server` block or of its group, and groups them by port. If no
/// `vrrp_instance` defines the VIPs, those that this host lacks are added to the draft as VIPs. Entries without a port,
/// and addresses that are not VIPs, are left out with a warning.
fn read_vips_by_port(
    block: &Statement,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<BTreeMap<u16, Vec<IpAddr>>> {
    let mut vips_by_port: BTreeMap<u16, Vec<IpAddr>> = BTreeMap::new();
    for Frontend { line, address_index } in frontends(block, context.file)? {
        let port_index = address_index + 1;
        let is_firewall_mark = line.peek(address_index) == "fwmark";
        let lacks_port = matches!(line.peek(port_index), "" | "0");
        if is_firewall_mark || lacks_port {
            line.omit(
                Level::Breaking,
                "only an address with a port can be balanced; add a load balancer for each port",
            );
            continue;
        }

        line.mark_imported();
        let addresses = expand_address_range(line.take_word(address_index)?)
            .ok_or_else(|| line.error("expected an IP address, or a range of up to 256"))?;
        draft.count_toward_limit(line, addresses.len())?;

        for address in addresses {
            draft.add_vip_if_not_local(line, address);
            if draft.vips.contains(&address) {
                let port = line.parse_word(port_index)?;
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
    let Some(name) = block.take_option_value::<String>(1, "group")? else {
        return Ok(vec![Frontend { line: block, address_index: 1 }]);
    };
    let group = take_definition(file, "virtual_server_group", &name)
        .ok_or_else(|| block.error("there is no virtual_server_group of this name"))?;
    Ok(group.children.iter().map(|line| Frontend { line, address_index: 0 }).collect())
}

/// Converts keepalived's `real_server ADDRESS [PORT]`, or a `sorry_server`, which is a backup. The server is reached at
/// `frontend_port` if it names no port, or if `keeps_port` says that the forwarding method cannot change ports.
fn convert_server<'a>(
    statement: &'a Statement,
    virtual_server: &Statement,
    frontend_port: u16,
    keeps_port: bool,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Server<'a>> {
    const ADDRESS_INDEX: usize = 1;
    const PORT_INDEX: usize = 2;

    let lacks_port = statement.take_word(PORT_INDEX).unwrap_or("0") == "0";
    let port =
        if lacks_port || keeps_port { frontend_port } else { statement.parse_word(PORT_INDEX)? };
    let address = SocketAddr::new(statement.parse_word(ADDRESS_INDEX)?, port);

    // The kernel cannot forward to a loopback address. The agent replaces `localhost` with the host's own address.
    let host =
        if address.ip().is_loopback() { "localhost".to_owned() } else { address.ip().to_string() };

    Ok(Server {
        statement,
        host,
        port: Some(port),
        max_connections: None,
        weight: statement.take_value("weight")?.unwrap_or(1),
        is_backup: statement.is("sorry_server"),
        keeps_clients: false,
        check: checks::convert(statement, virtual_server, address, context, draft)?,
    })
}

/// Expands a keepalived address range, such as `10.0.0.3-10` or `fd00::3-a`, or parses a single address. Returns `None`
/// if it is invalid or has more than 256 addresses.
fn expand_address_range(text: &str) -> Option<Vec<IpAddr>> {
    let Some((first, last)) = text.split_once('-') else { return Some(vec![text.parse().ok()?]) };

    // Only the last number of the address varies: a decimal byte in IPv4, or a hexadecimal group in IPv6.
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
