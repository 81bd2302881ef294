//! Property tests: no input panics, and valid configurations round-trip.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;
use crate::config::*;

fn parse(text: &str) -> Result<Config, ConfigError> {
    Config::parse(text, "f", "host")
}

/// Asserts that any error is a single, non-empty line of bounded length.
fn assert_error_is_readable(result: &Result<Config, ConfigError>) {
    if let Err(error) = result {
        let text = error.to_string();
        // The tests name their file `f`.
        let file_name_prefix = "f: ";
        assert!(!error.problems().is_empty() && text.len() > file_name_prefix.len(), "{text}");
        assert!(!text.contains('\n'), "{text}");
        assert!(text.len() < 2000, "{text}");
    }
}

/// Random YAML tokens and keys, which get deeper into the parser than random bytes.
fn fragments() -> impl Strategy<Value = String> {
    let pieces = select(vec![
        "vip",
        "localPeer",
        "remotePeers",
        "loadBalancers",
        "backends",
        "port",
        "interface",
        ": ",
        ":",
        "\n",
        "- ",
        " ",
        "  ",
        "{",
        "}",
        "[",
        "]",
        ",",
        "&a ",
        "*a",
        "<<: ",
        "'",
        "\"",
        "|",
        ">",
        "#",
        "!!int ",
        "!!str ",
        "? ",
        "---\n",
        "...\n",
        "%YAML 1.2\n",
        "\t",
        "10.0.0.1",
        "fd00::1",
        "true",
        "null",
        "~",
        "0",
        "-1",
        "1e999",
        "0x1f",
        "\u{feff}",
        "\u{0}",
        "\r\n",
        "é",
        "99999999999999999999999999999999999999999",
    ]);
    prop::collection::vec(pieces, 0..60).prop_map(|pieces| pieces.concat())
}

/// The random parts of a peer. Its name and addresses follow from its position in the list.
#[derive(Clone, Debug)]
struct PeerOptions {
    port: Option<u16>,
    has_ipv6: bool,
    has_pod_network: bool,
}

impl PeerOptions {
    /// Builds a test peer whose id, addresses and Pod network derive from `number`, so that they are unique.
    fn into_peer(self, number: u8) -> Peer {
        let mut addresses = vec![IpAddr::V4(Ipv4Addr::new(10, 0, 0, number))];
        if self.has_ipv6 {
            addresses.push(IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, number.into())));
        }

        let mut pods = Vec::new();
        if self.has_pod_network {
            pods.push(IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, 244, number, 0), 24)));
        }
        Peer { id: format!("n{number}"), addresses, port: self.port.unwrap_or(10000), pods }
    }
}

prop_compose! {
    fn peer_options()(
        port in prop::option::of(1..=u16::MAX),
        has_ipv6 in any::<bool>(),
        has_pod_network in any::<bool>(),
    ) -> PeerOptions {
        PeerOptions { port, has_ipv6, has_pod_network }
    }
}

/// One to four peers.
fn peers() -> impl Strategy<Value = Vec<Peer>> {
    prop::collection::vec(peer_options(), 1..5).prop_map(|all| {
        all.into_iter().zip(1u8..).map(|(options, number)| options.into_peer(number)).collect()
    })
}

fn backend() -> impl Strategy<Value = Backend> {
    let address = prop_oneof![
        (1u8..=254).prop_map(|n| IpAddr::V4(Ipv4Addr::new(10, 2, 0, n))),
        (1u16..=999).prop_map(|n| IpAddr::V6(Ipv6Addr::new(0xfd00, 2, 0, 0, 0, 0, 0, n))),
    ];
    (address, 1..=u16::MAX, 0..=256u16).prop_map(|(address, port, weight)| Backend {
        address,
        port,
        weight,
        node: None,
    })
}

/// Up to five backends, no two with the same address and port.
fn distinct_backends() -> impl Strategy<Value = Vec<Backend>> {
    prop::collection::vec(backend(), 0..6).prop_map(|mut backends| {
        let mut seen = BTreeSet::new();
        backends.retain(|backend| seen.insert((backend.address, backend.port)));
        backends
    })
}

fn ipv4_network() -> impl Strategy<Value = IpNet> {
    (any::<u32>(), 0..=32u8).prop_map(|(address, prefix_length)| {
        IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::from(address), prefix_length).trunc())
    })
}

prop_compose! {
    fn balancer()(
        name in "[a-z #:'\"-]{0,8}",
        protocol in select(vec![Protocol::Tcp, Protocol::Udp, Protocol::Sctp]),
        port in 1..=u16::MAX,
        bind_to_vip in any::<bool>(),
        table_size in select(TableSize::ALL.to_vec()),
        affinity in select(vec![Affinity::None, Affinity::ClientIp]),
        forwarding in select(Forwarding::ALL.map(|(_, method)| method).to_vec()),
        nat_source in select(vec![NatSource::Vip, NatSource::Node]),
        mut backends in distinct_backends(),
        check in prop::option::of(health_check()),
        all_down in select(vec![AllDown::Keep, AllDown::Refuse]),
        no_backend in select(vec![NoBackend::Refuse, NoBackend::Drop]),
        rate_limit in prop::option::of(1..=1_000_000u32),
        source_ranges in prop::collection::btree_set(ipv4_network(), 0..3),
    ) -> LoadBalancer {
        // SCTP ports are not translated, so every backend has the load balancer's port.
        if protocol == Protocol::Sctp {
            let mut seen = BTreeSet::new();
            backends.iter_mut().for_each(|backend| backend.port = port);
            backends.retain(|backend| seen.insert(backend.address));
        }

        let is_restricted = forwarding != Forwarding::Bypass && !source_ranges.is_empty();
        LoadBalancer {
            name: name.into(),
            protocol,
            port,
            bind_to_vip,
            vips: None,
            table_size,
            affinity,
            // The port serves as an arbitrary number here.
            affinity_timeout: Duration::from_secs(1 + u64::from(port)),
            health_check: check.map(Box::new),
            all_down,
            no_backend,
            rate_limit,
            source_ranges: is_restricted.then(|| source_ranges.into_iter().collect()),
            forwarding,
            nat_source,
            backends: backends.into(),
        }
    }
}

/// Up to four load balancers with distinct ports and names.
fn distinct_balancers() -> impl Strategy<Value = Vec<LoadBalancer>> {
    prop::collection::vec(balancer(), 0..5).prop_map(|mut balancers| {
        let mut seen = BTreeSet::new();
        balancers.retain(|lb| seen.insert((lb.bind_to_vip, lb.protocol, lb.port)));
        for (number, lb) in balancers.iter_mut().enumerate() {
            lb.name = format!("{}{number}", lb.name.trim_start()).into();
        }
        balancers
    })
}

prop_compose! {
    fn health_check()(
        http in prop::option::of(http()),
        port in prop::option::of(1..=u16::MAX),
        period in 100..=3_600_000u64,
        timeout in 10..=100u64,
        fall in 1..=100u32,
        rise in 1..=100u32,
    ) -> HealthCheck {
        HealthCheck {
            probe: http.map_or(Probe::Tcp, Probe::Http),
            port,
            period: Duration::from_millis(period),
            timeout: Duration::from_millis(timeout),
            fall,
            rise,
            held: false, options: None,
        }
    }
}

prop_compose! {
    fn http()(
        path in "/[a-z?=&/#-]{0,20}",
        host in prop::option::of("[a-z][a-z.:-]{0,20}"),
        first_status in 100..=599u16,
        further_statuses in 0..=100u16,
        tls in prop::option::of(prop::option::of("/[a-z/.]{1,20}")),
    ) -> HttpProbe {
        // The outer option says whether TLS is used. The inner one is the CA file; without it, nothing is verified.
        let tls = tls.map(|file| file.map_or(Trust::Anybody, |file| Trust::CaFile(file.into())));
        let last_status = (first_status + further_statuses).min(599);
        HttpProbe { path, host, status: (first_status, last_status), tls }
    }
}

const VIPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, 100)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0x100)),
];
const HEALTH_CHECK_PORT: u16 = 2113;

/// The boolean settings of a configuration.
#[derive(Clone, Debug)]
struct Switches {
    single_node: bool,
    start_as_leader: bool,
    gratuitous_arp: bool,
    reply_devices_by_kind: bool,
    log_data_plane: bool,
    keep_on_exit: bool,
    prometheus_details: bool,
    has_health_check_port: bool,
}

prop_compose! {
    fn switches()(
        single_node in any::<bool>(),
        start_as_leader in any::<bool>(),
        gratuitous_arp in any::<bool>(),
        reply_devices_by_kind in any::<bool>(),
        log_data_plane in any::<bool>(),
        keep_on_exit in any::<bool>(),
        prometheus_details in any::<bool>(),
        has_health_check_port in any::<bool>(),
    ) -> Switches {
        Switches {
            single_node,
            start_as_leader,
            gratuitous_arp,
            reply_devices_by_kind,
            log_data_plane,
            keep_on_exit,
            prometheus_details,
            has_health_check_port,
        }
    }
}

prop_compose! {
    /// A valid configuration. Each `NAME in STRATEGY` draws a random value, from which the body builds it.
    fn config()(
        instance in "[a-z0-9-]{1,32}",
        interface in "[a-z][a-z0-9.@-]{0,14}",
        uplinks in prop::collection::btree_set("[A-Z][a-z0-9.@-]{0,14}", 0..3),
        replies in prop::collection::vec("[A-Z*][a-z0-9.*]{0,20}", 0..3),
        vip_count in 0..=2usize,
        mut peers in peers(),
        local_clients in select(vec![LocalClients::Host, LocalClients::All, LocalClients::None]),
        cgroup_root in prop::option::of("/[a-z /]{0,20}[a-z]"),
        interval in 100..=3_600_000u64,
        last_nat_port in 1024..=u16::MAX,
        mut load_balancers in distinct_balancers(),
        switches in switches(),
        metrics_address in prop::option::of(select(VIPS.to_vec())),
    ) -> Config {
        // Without VIPs no port can be on one, and a configuration needs a VIP or a load balancer.
        if vip_count == 0 {
            load_balancers.retain(|lb| !lb.bind_to_vip);
        }
        let vip_count = if load_balancers.is_empty() { vip_count.max(1) } else { vip_count };

        // `last_nat_port` only serves as a random port here. An even one cannot collide with the odd
        // `HEALTH_CHECK_PORT`.
        let metrics_port = last_nat_port - last_nat_port % 2;

        Config {
            network: std::sync::Arc::default(),
            routing: None,
            wireguard: None,
            instance,
            interface,
            uplinks: uplinks.into_iter().collect(),
            reply_devices: if replies.is_empty() {
                ReplyDevices::default()
            } else {
                ReplyDevices { by_kind: switches.reply_devices_by_kind, names: replies }
            },
            local_peer: peers.remove(0),
            single_node: peers.is_empty() && switches.single_node,
            remote_peers: peers,
            vips: VIPS[..vip_count].iter().map(|vip| (*vip, Vip::default())).collect(),
            services: Default::default(),
            link_addresses: BTreeMap::new(),
            gratuitous_arp: switches.gratuitous_arp,
            conflict_detection: true,
            outlier_detection: true,
            features: std::sync::Arc::default(),
            announce_interval: Duration::from_millis(interval),
            udp_idle: Duration::from_secs(120),
            abandoned_after: Duration::from_secs(3600),
            drain_timeout: None,
            mss_clamp: MssClamp::Off,
            start_as_leader: switches.start_as_leader,
            election: Election::File,
            load_balancers,
            local_server: None,
            http_balancers: Vec::new(),
            xdp_mode: XdpMode::Auto,
            nat_ports: Some(PortRange { first: 1024, last: last_nat_port }),
            local_clients,
            cgroup_root: cgroup_root.map(PathBuf::from),
            log_data_plane: switches.log_data_plane,
            keep_on_exit: switches.keep_on_exit,
            prometheus_server: metrics_address.map(|address| (address, metrics_port).into()),
            prometheus_details: switches.prometheus_details,
            health_check_port: switches.has_health_check_port.then_some(HEALTH_CHECK_PORT),
            limits: Limits {
                half_open: 65536,
                frontends: 1024,
                backends: 8192,
                flows: 65536,
                nat: 65536,
                ipv6: true,
                grows: true,
            },
            egress: std::sync::Arc::default(),
            mirror: None,
            notices: Vec::new(),
        }
    }
}

/// Writes a configuration as YAML, for testing that parsing it gives the same configuration again.
fn render(config: &Config) -> String {
    let ports = config.nat_ports.map(|range| format!("natPorts: {}-{}\n", range.first, range.last));
    let ports = ports.unwrap_or_default();
    let Config { instance, interface, gratuitous_arp, single_node, .. } = config;
    let Config { start_as_leader, log_data_plane, keep_on_exit, .. } = config;
    let local_peer = render_peer(&config.local_peer);
    let vips = comma_separated(config.vips.addresses());
    let interval = config.announce_interval.as_millis();

    let mut text = format!(
        "instance: '{instance}'\ninterface: '{interface}'\nlocalPeer: {local_peer}\nvip: '{vips}'\n\
         gratuitousARP: {gratuitous_arp}\nannounceInterval: {interval}ms\nelection: file\n\
         singleNode: {single_node}\nstartAsLeader: {start_as_leader}\nlogDataPlane: {log_data_plane}\n\
         keepOnExit: {keep_on_exit}\n{ports}remotePeers:\n"
    );

    // The text ends in the open list `remotePeers`, so these keys go to its start.
    if let Some(path) = &config.cgroup_root {
        text.insert_str(0, &format!("cgroupRoot: '{}'\n", path.display()));
    }
    if let Some(server) = config.prometheus_server {
        text.insert_str(0, &format!("prometheusServer: '{server}'\n"));
    }
    text.insert_str(0, &format!("prometheusDetails: {}\n", config.prometheus_details));
    if let Some(port) = config.health_check_port {
        text.insert_str(0, &format!("healthCheckPort: {port}\n"));
    }
    let local_clients = match config.local_clients {
        LocalClients::Host => "host",
        LocalClients::All => "all",
        LocalClients::None => "none",
    };
    text.insert_str(0, &format!("localClients: {local_clients}\n"));

    // Complete that list, and append the remaining keys.
    for other in &config.remote_peers {
        writeln!(text, "- {}", render_peer(other)).unwrap();
    }
    writeln!(text, "uplinks: '{}'", config.uplinks.join(", ")).unwrap();
    let ReplyDevices { by_kind, names } = &config.reply_devices;
    if !names.is_empty() {
        let kinds = if *by_kind { ", auto" } else { "" };
        writeln!(text, "replyDevices: '{}{kinds}'", names.join(",")).unwrap();
    }

    text += "loadBalancers:\n";
    for lb in &config.load_balancers {
        text += &render_balancer(lb);
    }
    text
}

fn comma_separated(items: impl IntoIterator<Item = impl ToString>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(",")
}

/// Renders a peer as a YAML map on one line.
fn render_peer(peer: &Peer) -> String {
    let addresses = comma_separated(&peer.addresses);
    let pods = comma_separated(&peer.pods);
    format!("{{id: {}, address: '{addresses}', port: {}, podCIDR: '{pods}'}}", peer.id, peer.port)
}

/// Renders an entry of `loadBalancers`.
fn render_balancer(lb: &LoadBalancer) -> String {
    let affinity = if lb.affinity == Affinity::None { "None" } else { "ClientIP" };
    let nat_source = if lb.nat_source == NatSource::Vip { "vip" } else { "node" };

    // This part begins the list entry with `- `.
    let mut text = render_policies_and_health_check(lb);
    writeln!(text, "  name: '{}'", lb.name.replace('\'', "''")).unwrap();
    writeln!(text, "  type: {}", lb.protocol.name()).unwrap();
    writeln!(text, "  port: {}", lb.port).unwrap();
    writeln!(text, "  bindToVip: {}", lb.bind_to_vip).unwrap();
    writeln!(text, "  tableSize: {}", lb.table_size.slots()).unwrap();
    writeln!(text, "  sessionAffinity: {affinity}").unwrap();
    writeln!(text, "  sessionAffinityTimeout: {}s", lb.affinity_timeout.as_secs()).unwrap();
    writeln!(text, "  forwardingMethod: {}", lb.forwarding.word()).unwrap();
    writeln!(text, "  natSource: {nat_source}").unwrap();

    text += "  backends:\n";
    for Backend { address, port, weight, .. } in lb.backends.iter() {
        writeln!(text, "  - {{address: '{address}', port: {port}, weight: {weight}}}").unwrap();
    }
    text
}

/// Renders the first keys of an entry of `loadBalancers`: the leading `- `, the policies, and the health check.
fn render_policies_and_health_check(lb: &LoadBalancer) -> String {
    let all_down = if lb.all_down == AllDown::Keep { "keep" } else { "refuse" };
    let no_backend = if lb.no_backend == NoBackend::Refuse { "refuse" } else { "drop" };
    let mut text = format!("- allDown: {all_down}\n  noBackend: {no_backend}\n");
    if let Some(rate) = lb.rate_limit {
        writeln!(text, "  rateLimit: {rate}").unwrap();
    }
    if let Some(ranges) = &lb.source_ranges {
        let ranges: Vec<_> = ranges.iter().map(ToString::to_string).collect();
        writeln!(text, "  sourceRanges: '{}'", ranges.join(", ")).unwrap();
    }

    text += "  healthCheck:\n";
    let Some(check) = &lb.health_check else { return text + "    type: none\n" };
    let kind = match &check.probe {
        Probe::Tcp => "tcp",
        Probe::Http(http) if http.tls.is_none() => "http",
        Probe::Http(_) => "https",
    };
    let period = check.period.as_millis();
    let timeout = check.timeout.as_millis();
    write!(
        text,
        "    type: {kind}\n    period: {period}ms\n    timeout: {timeout}ms\n    fall: {}\n    rise: {}\n",
        check.fall, check.rise
    )
    .unwrap();
    if let Some(port) = check.port {
        writeln!(text, "    port: {port}").unwrap();
    }

    let Probe::Http(http) = &check.probe else { return text };
    let (first, last) = http.status;
    writeln!(text, "    path: '{}'\n    status: {first}-{last}", http.path).unwrap();
    if let Some(host) = &http.host {
        writeln!(text, "    host: '{host}'").unwrap();
    }
    match &http.tls {
        None => {}
        Some(Trust::Anybody) => text += "    insecureSkipVerify: true\n",
        Some(Trust::CaFile(file)) => writeln!(text, "    caFile: '{}'", file.display()).unwrap(),
    }
    text
}

proptest! {
    #[test]
    fn arbitrary_bytes_parse_or_give_an_error(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        assert_error_is_readable(&Config::parse_bytes(&bytes, "f", "host"));
    }

    #[test]
    fn arbitrary_text_parses_or_gives_an_error(text in any::<String>()) {
        assert_error_is_readable(&parse(&text));
    }

    #[test]
    fn arbitrary_yaml_fragments_parse_or_give_an_error(text in fragments()) {
        assert_error_is_readable(&parse(&text));
        assert_error_is_readable(&parse(&format!("{SAMPLE}{text}")));
    }

    #[test]
    fn a_corrupted_sample_parses_or_gives_an_error(
        damage in prop::collection::vec((any::<Index>(), 0..4usize, any::<u8>(), fragments()), 1..4),
    ) {
        let mut bytes = SAMPLE.as_bytes().to_vec();
        for (at, kind, byte, piece) in damage {
            let at = at.index(bytes.len());
            match kind {
                0 => bytes[at] = byte,
                1 => { bytes.remove(at); }
                2 => { bytes.splice(at..at, piece.into_bytes()); }
                _ => bytes.truncate(at.max(1)),
            }
        }
        assert_error_is_readable(&Config::parse_bytes(&bytes, "f", "host"));
    }

    #[test]
    fn configurations_round_trip(config in config()) {
        let text = render(&config);
        let mut read = parse(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
        read.notices.clear();
        prop_assert_eq!(read, config, "{}", text);
    }
}
