//! Tests of file parsing and its error messages.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use super::*;
use crate::config::*;
use crate::text::MAX_FILE_BYTES;

const HEAD: &str = "\
localPeer: {id: a, address: 10.0.0.1}
remotePeers:
- {id: b, address: 10.0.0.2}
vip: 10.0.0.100
interface: eth0
";

fn parse(text: &str) -> Result<Config, String> {
    Config::parse(text, "f", "host").map_err(|error| error.to_string())
}

/// Parses a valid file, and drops the warning about two-host quorums.
fn good(text: &str) -> Config {
    let mut config = parse(text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    config.notices.retain(|line| !line.starts_with(TWO_HOSTS_WARNING));
    config
}

const TWO_HOSTS_WARNING: &str = "remotePeers: two hosts: ";

/// `HEAD` with one substring replaced.
fn head(from: &str, to: &str) -> String {
    assert!(HEAD.contains(from), "{from}");
    HEAD.replace(from, to)
}

fn with(more: &str) -> String {
    format!("{HEAD}{more}\n")
}

fn balancer(inner: &str) -> String {
    with(&format!("loadBalancers:\n- {{name: web, type: tcp, port: 80, bindToVip: true, {inner}}}"))
}

fn http(backends: &str) -> String {
    balancer(&format!("backends: [{backends}]")).replace("type: tcp", "type: http")
}

#[test]
fn only_a_written_health_check_refuses_clients_when_all_backends_fail() {
    use crate::config::AllDown::{Keep, Refuse};

    for (keys, expected) in [
        ("", Keep),
        ("healthCheck: {type: none},", Keep),
        ("healthCheck: {type: tcp},", Refuse),
        ("healthCheck: {type: http, path: /primary},", Refuse),
        ("healthCheck: {type: tcp}, allDown: keep,", Keep),
    ] {
        let text = format!(
            "{{singleNode: true, interface: eth0, vip: 10.0.0.9, loadBalancers: \
             [{{port: 80, bindToVip: true, {keys} backends: [{{address: 10.0.0.1, port: 80}}]}}]}}"
        );
        assert_eq!(good(&text).load_balancers[0].all_down, expected, "{keys}");
    }

    let text = "{singleNode: true, interface: eth0, vip: 10.0.0.9, loadBalancers: \
                [{port: 80, backends: [{address: 10.0.0.1, healthCheck: {type: tcp}}]}]}";
    assert_eq!(good(text).load_balancers[0].all_down, Refuse, "a backend's own check");
}

#[test]
fn the_sample_parses_as_documented() {
    let config = good(SAMPLE);
    assert_eq!(config.notices, Vec::<String>::new());
    assert_eq!(config.instance, "default");
    assert_eq!(config.interface, "eth0");
    assert_eq!(
        Vec::from_iter(config.vips.addresses().copied()),
        ["192.168.0.100".parse::<IpAddr>().unwrap()]
    );
    assert_eq!(
        config.peers().map(|peer| (peer.id.as_str(), peer.port)).collect::<Vec<_>>(),
        [("server1", 10000), ("server2", 10000), ("server3", 10000)]
    );
    assert!(config.start_as_leader && config.gratuitous_arp && !config.single_node);
    assert_eq!(config.announce_interval, Duration::from_secs(3));
    let [lb] = config.load_balancers.as_slice() else { panic!("{:?}", config.load_balancers) };
    assert_eq!((lb.protocol, lb.port, lb.bind_to_vip), (Protocol::Tcp, 6443, true));
    assert_eq!((lb.table_size, lb.affinity), (TableSize::S4093, Affinity::None));
    assert!(lb.backends.iter().all(|backend| (backend.port, backend.weight) == (6444, 1)));
    assert_eq!(
        config.limits,
        Limits {
            frontends: 1024,
            backends: 8192,
            flows: 65536,
            half_open: 65536,
            nat: 65536,
            ipv6: true,
            grows: true
        }
    );
}

/// Parses the output of `kube-vip sample config` from Go kube-vip v0.1.8.
#[test]
fn the_go_kube_vip_sample_config_parses() {
    let text = "\
localPeer:
  id: server1
  address: 192.168.0.1
  port: 10000
remotePeers:
- id: server2
  address: 192.168.0.2
  port: 10000
- id: server3
  address: 192.168.0.3
  port: 10000
addPeersAsBackends: false
vip: 192.168.0.100
vipCidr: \"\"
address: \"\"
gratuitousARP: true
singleNode: false
startAsLeader: false
interface: eth0
enableLeaderElection: false
leaseDuration: 0
renewDeadline: 0
retryPeriod: 0
enableLoadBalancer: false
enableBGP: false
bgpConfig:
  routerid: \"\"
  as: 0
  peers: []
bgpPeerConfig: {}
enablePacket: false
packetAPIKey: \"\"
packetProject: \"\"
loadBalancers:
- name: Kubernetes Control Plane
  type: tcp
  port: 6443
  bindToVip: false
  backendPort: 0
  backends:
  - port: 6444
    address: 192.168.0.70
    url: \"\"
";
    let config = good(text);
    let [notice] = &config.notices[..] else { panic!("{:?}", config.notices) };
    assert!(notice.starts_with("loadBalancers: none is bound to the VIP"), "{notice}");
    assert!(!config.load_balancers[0].bind_to_vip);
    assert_eq!(config.load_balancers[0].backends[0].port, 6444);
}

#[test]
fn defaults_are_the_documented_ones() {
    let config =
        good(&with("loadBalancers: [{port: 53, type: UDP, backends: [{address: 10.0.0.3}]}]"));
    assert!(config.gratuitous_arp && !config.single_node && !config.start_as_leader);
    assert!(!config.log_data_plane);
    assert_eq!((config.local_clients, config.cgroup_root), (LocalClients::Host, None));
    let lb = &config.load_balancers[0];
    assert_eq!(&*lb.name, "udp-53");
    assert_eq!((lb.protocol, lb.bind_to_vip), (Protocol::Udp, false));
    assert_eq!((lb.backends[0].port, lb.backends[0].weight), (53, 1));
    assert_eq!(config.local_peer.port, 10000);
}

#[test]
fn dual_stack_has_several_notations() {
    let both: Vec<IpAddr> = ["10.0.0.100", "fd00::100"].map(|ip| ip.parse().unwrap()).into();
    for vip in [
        "10.0.0.100,fd00::100",
        "' 10.0.0.100 , fd00::100 '",
        "[10.0.0.100, fd00::100]",
        "\n- 10.0.0.100\n- fd00::100",
    ] {
        assert!(
            good(&head("vip: 10.0.0.100", &format!("vip: {vip}"))).vips.addresses().eq(&both),
            "{vip}"
        );
    }
    let config = good(&head("address: 10.0.0.1}", "address: '10.0.0.1,fd00::1'}"));
    assert_eq!(config.local_peer.addresses.len(), 2);
}

#[test]
fn address_is_an_alias_for_vip() {
    let config = good(&head("vip: 10.0.0.100", "address: 10.0.0.100"));
    assert_eq!(config.vips.len(), 1);
    assert_eq!(config.notices, Vec::<String>::new());
}

#[test]
fn a_single_node_needs_no_peers() {
    let config = good("vip: 10.0.0.100\ninterface: eth0\nsingleNode: true\n");
    assert_eq!(
        config.local_peer,
        Peer { id: "host".into(), addresses: vec![], port: 10000, pods: vec![] }
    );
}

#[test]
fn one_list_of_peers_serves_all_hosts() {
    let config = good(&with("").replace("- {id: b", "- {id: a, address: 10.0.0.1}\n- {id: b"));
    assert_eq!(config.remote_peers.iter().map(|peer| &peer.id).collect::<Vec<_>>(), ["b"]);
}

#[test]
fn limits_grow_with_the_file() {
    let backends: Vec<String> =
        (0..200).map(|i| format!("{{address: 10.1.0.{i}, port: 1}}")).collect();
    let balancers: Vec<String> = (1..=50)
        .map(|port| {
            format!("- {{port: {port}, bindToVip: true, backends: [{}]}}", backends.join(","))
        })
        .collect();
    let text =
        with(&format!("limits: {{frontends: 10}}\nloadBalancers:\n{}", balancers.join("\n")));
    let config = good(&text);
    assert_eq!(
        config.limits,
        Limits {
            frontends: 128,
            backends: 32768,
            flows: 65536,
            half_open: 65536,
            nat: 65536,
            ipv6: true,
            grows: true
        }
    );
    assert_eq!(
        config.notices,
        ["limits.frontends: raised to 128, to fit twice the configured entries"]
    );
}

#[test]
fn ignored_keys_are_reported_once_without_their_values() {
    let config = good(&with(
        "enableBGP: true\nbgpConfig: {as: 65000, secret: hunter2}\npacketAPIKey: hunter2\n\
         leaseDuration: 5\naddPeersAsBackends: true\naddress: kube.example\n\
         loadBalancers:\n\
         - {name: h, type: HTTP, port: 80, rateLimit: 9, backends: [{url: 'http://10.0.0.9'}]}\n\
         - {name: t, port: 81, bindToVip: true, backends: [{address: fd00::3, url: 'http://y'}]}\n\
         - {name: u, port: 82, backends: []}",
    ));
    let keys: Vec<&str> =
        config.notices.iter().map(|line| line.split(": ").next().unwrap()).collect();
    assert_eq!(
        keys,
        [
            "address",
            "loadBalancers[0].rateLimit",
            "loadBalancers[1].backends",
            "loadBalancers[1].backends",
            "loadBalancers[2].backends",
            "addPeersAsBackends",
            "leaseDuration",
            "enableBGP",
            "bgpConfig",
            "packetAPIKey",
        ]
    );
    assert!(!config.notices.iter().any(|line| line.contains("hunter2") || line.contains('\n')));
    assert_eq!(config.load_balancers.len(), 2);
}

#[test]
fn hosts_with_peers_default_to_the_quorum() {
    let alone = head("remotePeers:\n- {id: b, address: 10.0.0.2}\n", "");
    let by_quorum = |text: &str| matches!(good(text).election, Election::Quorum(_));
    assert!(by_quorum(HEAD) && by_quorum(&with("election: quorum")));
    assert!(!by_quorum(&with("election: file")) && !by_quorum(&alone));
    assert!(!by_quorum(&(alone + "singleNode: true\n")));
}

#[test]
fn too_few_hosts_cause_a_warning() {
    let notices = |text: &str| parse(text).expect(text).notices;
    let two = notices(HEAD);
    assert!(matches!(&two[..], [line] if line.starts_with(TWO_HOSTS_WARNING)), "{two:?}");
    let third = head("- {id: b", "- {id: c, address: 10.0.0.3}\n- {id: b");
    assert_eq!(notices(&third), Vec::<String>::new());
    assert_eq!(notices(&with("election: file")), Vec::<String>::new());
}

#[test]
fn vips_prefer_hosts_in_the_order_that_is_written() {
    let two = |more: &str| good(&(head("10.0.0.100", "'10.0.0.100,fd00::100'") + more));
    let list = |ids: &[&str]| ids.iter().map(ToString::to_string).collect::<Vec<_>>();
    let [v4, v6]: [IpAddr; 2] = ["10.0.0.100", "fd00::100"].map(|ip| ip.parse().unwrap());
    let config = two("quorum: {prefer: [b, a]}\n");
    assert_eq!(owners(&config), [(v4, list(&["b", "a"])), (v6, list(&["b", "a"]))]);
    let config = two("quorum: {prefer: {'fd00::100': 'b,a'}}\n");
    assert_eq!(owners(&config), [(v4, list(&[])), (v6, list(&["b", "a"]))]);
    let config = two("quorum: {prefer: [c]}\n");
    assert_eq!(config.notices, [r#"quorum.prefer[0]: "c" is not a configured peer"#]);
    assert!(
        two("election: file\nquorum: {prefer: [b]}\n")
            .vips
            .iter()
            .all(|(_, vip)| vip.owner == Owner::File)
    );
}

#[test]
fn quorum_settings_are_reported_without_a_quorum() {
    let quorum = "secretFile: /x\nquorum: {weight: 2}\n";
    let keys = |text: String| -> Vec<String> {
        let notices = good(&text).notices.into_iter();
        notices.map(|line| line.split(": ").next().unwrap_or_default().to_owned()).collect()
    };
    assert_eq!(keys(with(&format!("{quorum}election: file\n"))), ["secretFile", "quorum"]);
    assert!(keys(with(quorum)).is_empty());
}

#[test]
fn http_backends_are_urls() {
    let list = "{url: 'http://10.0.0.3'}, {url: 'https://[fd00::3]:8443/app/', weight: 3}, \
                {url: 'http://web.example:81', address: 10.0.0.4, drain: true}";
    let config = good(&http(list).replace("port: 80,", "port: 80, insecureSkipVerify: true,"));
    let [lb] = &config.http_balancers[..] else { panic!("{:?}", config.http_balancers) };
    assert_eq!((lb.name.as_str(), lb.port, lb.bind_to_vip), ("web", 80, true));
    assert_eq!(lb.trust, Some(Trust::Anybody));
    assert_eq!(lb.health_check.as_ref().map(|check| &check.probe), Some(&Probe::Tcp));
    let shown = |it: &HttpBackend| {
        (it.address.to_string(), it.authority.clone(), it.host().to_owned(), it.weight)
    };
    let owned =
        |(a, b, c, d): (&str, &str, &str, u16)| (a.to_owned(), b.to_owned(), c.to_owned(), d);
    let expected = [
        ("10.0.0.3:80", "10.0.0.3", "10.0.0.3", 1),
        ("[fd00::3]:8443", "[fd00::3]:8443", "fd00::3", 3),
        ("10.0.0.4:81", "web.example:81", "web.example", 0),
    ];
    assert_eq!(lb.backends.iter().map(shown).collect::<Vec<_>>(), expected.map(owned));
    let prefixes: Vec<_> = lb.backends.iter().map(|it| (it.tls, it.prefix.as_str())).collect();
    assert_eq!(prefixes, [(false, ""), (true, "/app"), (false, "")]);
    assert_eq!(config.notices, Vec::<String>::new());
}

#[test]
fn every_error_names_its_value_and_remedy() {
    let web = "loadBalancers[0]";
    let cases: Vec<(String, String)> = vec![
        // Keys.
        (with("vpi: 10.0.0.101"), r#"f, line 6: vpi: unknown key "vpi"; did you mean "vip"?"#.into()),
        (with("Interface: eth1"), r#"f, line 6: Interface: duplicate key, first set on line 5 as "interface"; remove one of them"#.into()),
        (balancer("prot: 1"), format!(r#"f, line 7: {web}.prot: unknown key "prot"; did you mean "port"?"#)),
        (head("id: b,", "id: b, colour: red,"), r#"f, line 3: remotePeers[0].colour: unknown key "colour"; see docs/hosts.md for the valid keys"#.into()),
        // Quorum.
        (with("quorum: {prefer: {10.0.0.9: [a]}}"), "f, line 6: quorum.prefer.10.0.0.9: 10.0.0.9 is not one of the configured VIPs".into()),
        (with("quorum: {prefer: {x: [a]}}"), r#"f, line 6: quorum.prefer.x: "x" is invalid: expected an IP address, e.g. 192.168.0.10 or fd00::10"#.into()),
        (with("election: raft"), r#"f, line 6: election: "raft" is invalid: expected quorum, vrrp or file"#.into()),
        (head("remotePeers:\n- {id: b, address: 10.0.0.2}\n", "") + "election: quorum\n", "f, line 4: election: quorum requires peers: list them under remotePeers, or remove this key".into()),
        (with("secret: hunter2"), "f, line 6: secret: 7 characters do not encode 32 bytes (43 or 44 characters of base64, or 64 hexadecimal digits); use the output of `kube-vip secret`, not a password".into()),
        (with("secretFile: secret"), r#"f, line 6: secretFile: "secret" is invalid: expected an absolute path"#.into()),
        (with("secret: abc\nsecretFile: /x"), "f, line 7: secretFile: conflicts with `secret`; remove one of them".into()),
        (with("secretFile: /x\ninsecurePeers: true"), "f, line 7: insecurePeers: conflicts with `secret` and `secretFile`; remove one of them".into()),
        (with("quorum: {lease: 100ms}"), "f, line 6: quorum.lease: 100ms is shorter than three heartbeats of 40ms; use 120ms or more, or a shorter heartbeat".into()),
        (with("quorum: {stateDir: var}"), r#"f, line 6: quorum.stateDir: "var" is invalid: expected an absolute path"#.into()),
        // VIPs.
        (head("10.0.0.100", "300.1.1.1"), r#"f, line 4: vip: "300.1.1.1" is invalid: expected an IP address, e.g. 192.168.0.10 or fd00::10"#.into()),
        (head("10.0.0.100", "10.0.0.100/33"), r#"f, line 4: vip: "10.0.0.100/33" cannot have this prefix length or zone; use 10.0.0.100"#.into()),
        (head("10.0.0.100", "0.0.0.0"), r#"f, line 4: vip: "0.0.0.0" is the unspecified address; expected a unicast address"#.into()),
        (head("10.0.0.100", "224.0.0.1"), r#"f, line 4: vip: "224.0.0.1" is a multicast address; expected a unicast address"#.into()),
        (head("10.0.0.100", "127.0.0.1"), "f, line 4: vip: 127.0.0.1 is a loopback address; use an unused address in the hosts' subnet".into()),
        (head("10.0.0.100", "fe80::1"), "f, line 4: vip: fe80::1 is a link-local address; use an unused address in the hosts' subnet".into()),
        (head("10.0.0.100", "::ffff:10.0.0.9"), r#"f, line 4: vip: "::ffff:10.0.0.9" is an IPv4-mapped IPv6 address; use 10.0.0.9"#.into()),
        (head("10.0.0.100", "10.0.0.100,10.0.0.100"), "f, line 4: vip: 10.0.0.100 is listed twice; remove one".into()),
        (head("10.0.0.100", "{a: b}"), "f, line 4: vip: a map is invalid: expected a string".into()),
        (head("vip: 10.0.0.100", "address: kube.example"), r#"f, line 4: address: "kube.example" is a DNS name, which only `kube-vip manager` resolves; set `vip`"#.into()),
        (head("10.0.0.100", "10.0.0.2"), "f, line 3: remotePeers[0].address: 10.0.0.2 is a VIP; use the host's own address".into()),
        (head("vip: 10.0.0.100\n", ""), "f: vip: missing, and there are no loadBalancers; set the VIP".into()),
        (
            balancer("backends: []").replace("vip: 10.0.0.100\n", ""),
            r#"f: vip: missing, but load balancer "web" has `bindToVip: true`; set the VIP, or `bindToVip: false` to balance a port of the hosts' own addresses"#.into(),
        ),
        // Interface.
        (head("eth0", "''"), "f: interface: missing; set the network interface for the VIP, e.g. eth0".into()),
        (head("eth0", &"a".repeat(128)), format!(r#"f, line 5: interface: "{}…" has 128 bytes; interface names have at most 127"#, "a".repeat(60))),
        (head("eth0", "'eth 0'"), r#"f, line 5: interface: "eth 0" is invalid: expected an interface name; see `ip link`"#.into()),
        (head("eth0", "','"), "f: interface: missing; set the network interface for the VIP, e.g. eth0".into()),
        (head("eth0", "eth0,eth0"), "f, line 5: interface: eth0 is listed twice; remove one".into()),
        (with("uplinks: [eth1, eth0]"), "f, line 6: uplinks[1]: eth0 is listed twice; remove one".into()),
        (with("uplinks: eth/1"), r#"f, line 6: uplinks: "eth/1" is invalid: expected an interface name; see `ip link`"#.into()),
        (with("replyDevices: vxlan 1"), r#"f, line 6: replyDevices: "vxlan 1" is invalid: expected an interface name, a pattern like vxlan*, or auto"#.into()),
        // Peers.
        (head("localPeer: {id: a, address: 10.0.0.1}\n", ""), "f: localPeer: missing; set this host's id and address (or `singleNode: true` if there are no other hosts)".into()),
        (head("id: b", "id: a"), r#"f, line 3: remotePeers[0].id: "a" is already the id of localPeer; peer ids must be unique"#.into()),
        (head("10.0.0.2", "10.0.0.1"), "f, line 3: remotePeers[0].address: 10.0.0.1 is already used by localPeer; peer addresses must be unique".into()),
        (head("id: b, ", ""), "f, line 3: remotePeers[0].id: missing; set a unique name for each host".into()),
        (head(", address: 10.0.0.2", ""), "f, line 3: remotePeers[0].address: missing; set the host's own IP address".into()),
        (head("address: 10.0.0.2", "address: 10.0.0.2, port: 0"), "f, line 3: remotePeers[0].port: 0 is invalid: expected a port from 1 to 65535".into()),
        (head("address: 10.0.0.2", "address: 127.0.0.1"), "f, line 3: remotePeers[0].address: 127.0.0.1 is a loopback address; use an address that peers can reach".into()),
        (head("id: b", "id: 1.10"), "f, line 3: remotePeers[0].id: 1.1 is invalid: expected a string; put it in quotes".into()),
        (with("singleNode: true"), "f, line 2: remotePeers: 1 other hosts, but `singleNode: true` says there are none; remove one of the two keys".into()),
        (head("\n- {id: b, address: 10.0.0.2}", " x"), r#"f, line 2: remotePeers: "x" is invalid: expected a list; begin each element with "- ""#.into()),
        (head("{id: b, address: 10.0.0.2}", "10.0.0.2"), r#"f, line 3: remotePeers[0]: "10.0.0.2" is invalid: expected a map, e.g. `id: …`"#.into()),
        (head("id: b,", "id: b, podCIDR: 10.244.1.0,"), r#"f, line 3: remotePeers[0].podCIDR: "10.244.1.0" is invalid: expected a CIDR, e.g. 10.244.1.0/24"#.into()),
        (head("id: b,", "id: b, podCIDR: 10.244.1.7/24,"), r#"f, line 3: remotePeers[0].podCIDR: "10.244.1.7/24" has host bits set; use 10.244.1.0/24"#.into()),
        (head("id: b,", "id: b, podCIDR: 0.0.0.0/0,"), r#"f, line 3: remotePeers[0].podCIDR: "0.0.0.0/0" is invalid: a Pod CIDR cannot be /0"#.into()),
        (head("id: b,", "id: b, podCIDR: 10.0.0.0/24,"), r#"f, line 3: remotePeers[0].podCIDR: "10.0.0.0/24" must not contain a VIP"#.into()),
        (head("id: b,", "id: b, podCIDR: '10.1.0.0/24,10.2.0.0/24',"), r#"f, line 3: remotePeers[0].podCIDR: "10.2.0.0/24" exceeds the limit of one Pod CIDR per IP family"#.into()),
        // Load balancers.
        (balancer("port: 0").replace("port: 80, ", ""), format!("f, line 7: {web}.port: 0 is invalid: expected a port from 1 to 65535")),
        (balancer("").replace("port: 80", "port: 65536"), format!("f, line 7: {web}.port: 65536 is invalid: expected a port from 1 to 65535")),
        (balancer("").replace("port: 80", "port: 99999999999999999999999999999999999999999999"), format!("f, line 7: {web}.port: 100000000000000000000000000000000000000000000 is invalid: expected a port from 1 to 65535")),
        (balancer("").replace("port: 80, ", ""), format!("f, line 7: {web}.port: missing; set the port clients connect to")),
        (balancer("").replace("tcp", "dccp"), format!(r#"f, line 7: {web}.type: "dccp" is invalid: expected tcp, udp, sctp or http"#)),
        (balancer("").replace("true", "maybe"), format!(r#"f, line 7: {web}.bindToVip: "maybe" is invalid: expected true or false"#)),
        (balancer("tableSize: 1000"), format!("f, line 7: {web}.tableSize: 1000 is invalid: expected one of 251, 953, 1021, 4093, 16381, 65537")),
        (balancer("sessionAffinity: clientip"), format!(r#"f, line 7: {web}.sessionAffinity: "clientip" is invalid: expected None or ClientIP"#)),
        (balancer("") + "- {port: 80, bindToVip: true, name: x}\n", "f, line 8: loadBalancers[1].port: tcp port 80 of the VIP is already used by loadBalancers[0]; choose another port, or merge the two load balancers".into()),
        (balancer("") + "- {port: 81, name: web}\n", r#"f, line 8: loadBalancers[1].name: "web" is already the name of loadBalancers[0]; names must be unique"#.into()),
        (balancer("caFile: /x"), format!("f, line 7: {web}.caFile: only valid for type http or under healthCheck; remove it")),
        // Type http.
        (http("{address: 10.0.0.3}"), format!("f, line 7: {web}.backends[0].url: missing; type http sends requests to a URL, like http://192.168.0.1:8080")),
        (http("{url: 10.0.0.3}"), format!(r#"f, line 7: {web}.backends[0].url: "10.0.0.3" is invalid: expected a URL, e.g. http://192.168.0.1:8080"#)),
        (http("{url: 'ftp://10.0.0.3'}"), format!(r#"f, line 7: {web}.backends[0].url: "ftp://10.0.0.3" is invalid: expected a URL, e.g. http://192.168.0.1:8080"#)),
        (http("{url: 'http://10.0.0.3:0'}"), format!(r#"f, line 7: {web}.backends[0].url: "http://10.0.0.3:0" has an invalid port: expected 1 to 65535"#)),
        (http("{url: 'http://10.0.0.3:99999'}"), format!(r#"f, line 7: {web}.backends[0].url: "http://10.0.0.3:99999" has an invalid port: expected 1 to 65535"#)),
        (http("{url: 'http://a:b@10.0.0.3'}"), format!(r#"f, line 7: {web}.backends[0].url: "http://a:b@10.0.0.3" contains credentials, which are not supported; remove them"#)),
        (http("{url: 'http://10.0.0.3/?a'}"), format!(r#"f, line 7: {web}.backends[0].url: "http://10.0.0.3/?a" has a query string, which is not supported; remove it"#)),
        (http("{url: 'http://x.example'}"), format!(r#"f, line 7: {web}.backends[0].url: "http://x.example" has a host name, which is not resolved; also set `address`"#)),
        (http("{url: 'http://10.0.0.3', address: 10.0.0.4}"), format!("f, line 7: {web}.backends[0].address: 10.0.0.4 is not the address in the url; remove one of them")),
        (http("{url: 'http://10.0.0.100'}"), format!("f, line 7: {web}.backends[0].url: 10.0.0.100 is a VIP; use the backend's own address")),
        (http("{url: 'https://10.0.0.3'}"), format!("f, line 7: {web}.caFile: missing; set the path of a CA bundle for HTTPS, or set `insecureSkipVerify: true`")),
        (http("{url: 'http://10.0.0.3/'}, {url: 'http://10.0.0.3'}"), format!(r#"f, line 7: {web}.backends[1].url: "http://10.0.0.3" is listed twice; remove one, and raise `weight`"#)),
        // Backends.
        (balancer("backends: [{address: 10.0.0.3}, {address: 10.0.0.3, port: 80}]"), format!("f, line 7: {web}.backends[1].address: 10.0.0.3 port 80 is listed twice; remove one, and use `weight` for a larger share")),
        (balancer("backends: [{address: 10.0.0.100}]"), format!("f, line 7: {web}.backends[0].address: 10.0.0.100 is a VIP; use the backend's own address")),
        (balancer("backends: [{address: 127.0.0.1}]"), format!("f, line 7: {web}.backends[0].address: 127.0.0.1 is a loopback address, unreachable for external traffic; use the host's address, or type tcp with `forwardingMethod: proxy`")),
        (balancer("backends: [{address: 10.0.0.3x}]"), format!(r#"f, line 7: {web}.backends[0].address: "10.0.0.3x" is invalid: expected an IP address, e.g. 192.168.0.10 or fd00::10"#)),
        (balancer("backends: [{port: 80}]"), format!("f, line 7: {web}.backends[0].address: missing; set the backend's IP address or DNS name")),
        (balancer("backends: [{address: 10.0.0.3, port: 0}]"), format!("f, line 7: {web}.backends[0].port: 0 is invalid: expected a port from 1 to 65535")),
        (balancer("backends: [{address: 10.0.0.3, weight: 257}]"), format!("f, line 7: {web}.backends[0].weight: 257 is invalid: expected an integer from 0 to 256")),
        (balancer("backends: [{address: 10.0.0.3, weight: -1}]"), format!("f, line 7: {web}.backends[0].weight: -1 is invalid: expected an integer from 0 to 256")),
        // Keys that Go kube-vip lacks.
        (with("instance: Web_1"), r#"f, line 6: instance: "Web_1" is invalid: expected 1 to 32 characters of a-z, 0-9 and "-""#.into()),
        (with("announceInterval: 3"), r#"f, line 6: announceInterval: "3" is invalid: expected a duration from 100ms to 1h, e.g. 3s or 500ms"#.into()),
        (with("tableSize: big"), r#"f, line 6: tableSize: "big" is invalid: expected an integer from 1 to 4294967295"#.into()),
        (with("limits: {flows: 0}"), "f, line 6: limits.flows: 0 is invalid: expected an integer from 1 to 16777216".into()),
        (with("limits: {flow: 1}"), r#"f, line 6: limits.flow: unknown key "flow"; did you mean "flows"?"#.into()),
        // The file as a whole.
        (String::new(), "f: the file is empty; `kube-vip sample config` prints an example".into()),
        ("- a\n".into(), "f, line 1: a list is invalid: expected a map, e.g. `vip: …`".into()),
        (with("vip: 10.0.0.101"), r#"f, line 6: the key "vip" appears twice; remove one of them"#.into()),
        // Multiple errors.
        (with("a: 1\nb: 2\nlogDataPlane: 3"), r#"f, line 6: a: unknown key "a"; see docs/hosts.md for the valid keys (and 2 more)"#.into()),
        (head("eth0", "a/b") + "logDataPlane: 3\n", r#"f, line 5: interface: "a/b" is invalid: expected an interface name; see `ip link` (and 1 more)"#.into()),
    ];
    for (text, expected) in cases {
        let error = parse(&text).expect_err(&text);
        assert!(
            error == expected || error.starts_with(&expected) && expected.ends_with(':'),
            "\n{text}\n said: {error}\nwant: {expected}"
        );
        assert!(!error.contains('\n'));
    }
}

#[test]
fn keys_are_case_insensitive() {
    let dumped = "\
LocalPeer: {ID: a, Address: 10.0.0.1, Port: 10000}
RemotePeers: [{ID: b, Address: 10.0.0.2, Port: 10000}]
VIP: 10.0.0.100
Interface: eth0
GratuitousARP: true
StartAsLeader: true
LoadBalancers:
- Name: web
  Type: tcp
  Port: 80
  BindToVip: true
  Backends: [{Address: 10.0.0.1, Port: 8080, RawURL: \"\"}]
- Name: pages
  Type: http
  Port: 81
  BindToVip: true
  Backends: [{Address: \"\", Port: 0, RawURL: \"http://10.0.0.2:8081\"}]
";
    let config = good(dumped);
    assert_eq!(
        Vec::from_iter(config.vips.addresses().copied()),
        ["10.0.0.100".parse::<IpAddr>().unwrap()]
    );
    assert!(config.start_as_leader && config.gratuitous_arp);
    assert_eq!(config.load_balancers[0].backends.len(), 1);
    assert_eq!(config.http_balancers[0].backends[0].url(), "http://10.0.0.2:8081");
}

#[test]
fn balancer_names_are_sanitised_and_truncated() {
    let text = balancer("backends: []")
        .replace("name: web", &format!("name: \"a\\nb{}\"", "c".repeat(1 << 20)));
    let config = good(&text);
    let name = &config.load_balancers[0].name;
    assert!(name.starts_with("a\u{fffd}bc") && name.chars().count() == 253, "{name}");
    assert!(config.notices.iter().any(|line| line.starts_with("loadBalancers[0].name: too long")));
}

#[test]
fn more_frontends_than_the_largest_map_has_are_refused() {
    let vips: Vec<_> = (0..1024).map(|n| format!("10.1.{}.{}", n / 256, n % 256)).collect();
    let vips = format!("[{}]", vips.join(","));
    let balancers: Vec<_> = (1..=1025)
        .map(|port| {
            format!("- {{port: {port}, bindToVip: true, backends: [{{address: 10.0.0.1}}]}}")
        })
        .collect();
    let text = head("10.0.0.100", &vips) + "loadBalancers:\n" + &balancers.join("\n");
    let error = parse(&text).expect_err("too many");
    let expected = "f, line 6: loadBalancers: too many frontends: 1049600, counted once per \
                    address (maximum 1048576)";
    assert_eq!(error, expected);
}

#[test]
fn uplinks_are_read_from_interface_or_uplinks() {
    for text in [
        head("eth0", "eth0, eth1,eth2"),
        head("eth0", "[eth0, eth1, eth2]"),
        with("uplinks: [eth1, eth2]"),
        head("eth0", "eth0,eth1") + "uplinks: eth2\n",
    ] {
        let config = good(&text);
        assert_eq!(config.interface, "eth0");
        assert_eq!(config.uplinks, ["eth1", "eth2"]);
    }
    assert_eq!(good(HEAD).uplinks, Vec::<String>::new());
}

#[test]
fn reply_devices_are_named_or_known_by_their_kind() {
    let of = |more: &str| good(&with(more)).reply_devices;
    let named = |by_kind, names: &[&str]| ReplyDevices {
        by_kind,
        names: names.iter().map(|name| (*name).to_owned()).collect(),
    };
    assert_eq!(of(""), named(true, &[]));
    assert_eq!(of("replyDevices: []"), named(false, &[]));
    assert_eq!(of("replyDevices: [flannel.1, vxlan*]"), named(false, &["flannel.1", "vxlan*"]));
    assert_eq!(of("replyDevices: auto, tun*"), named(true, &["tun*"]));
}

#[test]
fn a_port_may_be_balanced_on_the_vip_and_on_the_hosts() {
    let text = balancer("")
        + "- {port: 80, name: hosts}\n- {port: 80, type: udp, name: u, bindToVip: true}\n";
    assert_eq!(good(&text).load_balancers.len(), 3);
}

#[test]
fn a_table_smaller_than_its_backends_is_refused() {
    let list: Vec<String> = (0..252).map(|i| format!("{{address: 10.1.0.{i}}}")).collect();
    let error =
        parse(&balancer(&format!("tableSize: 251, backends: [{}]", list.join(",")))).unwrap_err();
    assert!(error.contains("252 backends, but the table has 251 slots"), "{error}");
}

#[test]
fn invalid_encoding_is_refused_with_its_line() {
    let error = Config::parse_bytes(b"vip: 10.0.0.1\nid: \xff\n", "f", "host").unwrap_err();
    assert_eq!(error.to_string(), "f, line 2: not UTF-8 text; save the file as UTF-8");
    let huge = vec![b' '; MAX_FILE_BYTES + 1];
    let error = Config::parse_bytes(&huge, "f", "host").unwrap_err();
    assert_eq!(error.to_string(), "f: the file is larger than 16 MiB");
}

#[test]
fn json_and_aliases_are_yaml_too() {
    let json = r#"{"localPeer": {"id": "a", "address": "10.0.0.1"},
	"vip": "10.0.0.100", "interface": "eth0"}"#;
    assert_eq!(good(json).local_peer.id, "a");
    let text = with(
        "loadBalancers:\n- {port: 80, backends: &all [{address: 10.0.0.3, port: 1}]}\n- {port: 81, backends: *all}",
    );
    assert_eq!(good(&text).load_balancers[1].backends.len(), 1);
}

#[test]
fn ten_thousand_load_balancers_fit() {
    let mut text = with("loadBalancers:");
    for port in 1..=10_000 {
        text += &format!(
            "- name: service-{port}\n  type: tcp\n  port: {port}\n  bindToVip: true\n  backends:\n"
        );
        for host in 1..=10 {
            text += &format!("  - address: 10.1.0.{host}\n    port: 8080\n    weight: 1\n");
        }
    }
    assert!(text.len() < MAX_FILE_BYTES / 2, "{}", text.len());
    let config = good(&text);
    assert_eq!(config.load_balancers.len(), 10_000);
    assert_eq!(
        config.limits,
        Limits {
            frontends: 32768,
            backends: 262_144,
            flows: 65536,
            half_open: 65536,
            nat: 65536,
            ipv6: true,
            grows: true
        }
    );
}

#[test]
fn backends_are_checked_by_default() {
    let of = |inner: &str| good(&balancer(inner)).load_balancers.remove(0);
    let tcp = of("").health_check.expect("TCP is checked");
    assert_eq!(tcp.probe, Probe::Tcp);
    assert_eq!((tcp.period, tcp.timeout), (Duration::from_secs(2), Duration::from_secs(1)));
    assert_eq!((tcp.fall, tcp.rise, tcp.port), (3, 2, None));
    assert_eq!(of("healthCheck: {type: none}").health_check, None);
    let udp = good(&with("loadBalancers: [{type: udp, port: 53}]")).load_balancers.remove(0);
    assert_eq!(udp.health_check, None);
    let quick = of("healthCheck: {period: 500ms}").health_check.expect("checked");
    assert_eq!(quick.timeout, Duration::from_millis(500));
    let of = |inner: &str| match of(inner).health_check.expect("checked").probe {
        Probe::Http(http) => http,
        Probe::Tcp => panic!("{inner}"),
    };
    let http = of("healthCheck: {type: http}");
    assert_eq!((http.path.as_str(), http.status, http.tls), ("/", (200, 399), None));
    let https = of("healthCheck: {type: https, caFile: /ca.pem, status: 200, path: /livez}");
    assert_eq!((https.path.as_str(), https.status), ("/livez", (200, 200)));
    assert_eq!(https.tls, Some(Trust::CaFile("/ca.pem".into())));
}

#[test]
fn invalid_health_checks_are_reported() {
    for (check, expected) in [
        ("{type: icmp}", "type: \"icmp\" is invalid: expected tcp, http, https, tls,"),
        ("{path: /x}", "path: only valid for type http and https"),
        ("{type: http, caFile: /x}", "caFile: only valid for type https"),
        ("{type: https}", "caFile: missing; set the path"),
        ("{type: https, caFile: x}", "caFile: \"x\" is invalid: expected an absolute path"),
        ("{type: https, caFile: /x, insecureSkipVerify: true}", "remove one of them"),
        ("{type: http, path: x}", "path: \"x\" is invalid: expected a path"),
        ("{type: http, path: \"/a b\"}", "is invalid: expected a path"),
        ("{type: http, host: \"a\\r\\nb\"}", "is invalid: expected a hostname"),
        (
            "{type: http, status: 299-200}",
            "status: \"299-200\" is invalid: expected an HTTP status",
        ),
        ("{type: http, status: 99}", "status: \"99\" is invalid: expected an HTTP status"),
        ("{expectRegex: '('}", "expectRegex: \"(\" is not a regular expression: unclosed group"),
        ("{sendHex: abc}", "sendHex: expected pairs"),
        (r#"{type: http, headers: "A: b\r\nC: d"}"#, "headers: expected lines"),
        ("{period: 1ms}", "period: \"1ms\" is invalid: expected a duration from 100ms to 1h"),
        ("{fall: 0}", "fall: 0 is invalid: expected an integer from 1 to 100"),
        ("{prot: tcp}", "unknown key \"prot\""),
    ] {
        let error = parse(&balancer(&format!("healthCheck: {check}"))).expect_err(check);
        assert!(error.contains(expected), "{check}: {error}");
        assert!(error.contains("loadBalancers[0].healthCheck"), "{check}: {error}");
    }
    for (inner, expected) in [
        ("allDown: stop", "allDown: \"stop\" is invalid: expected keep or refuse"),
        ("noBackend: stop", "noBackend: \"stop\" is invalid: expected refuse or drop"),
    ] {
        assert!(parse(&balancer(inner)).expect_err(inner).contains(expected), "{inner}");
    }
}

#[test]
fn source_ranges_are_a_list_of_networks() {
    let of = |ranges: &str| {
        let ranges = good(&balancer(&format!("sourceRanges: {ranges}"))).load_balancers[0]
            .source_ranges
            .clone();
        ranges.map(|ranges| ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    };
    assert_eq!((of("[]"), of("''")), (None, None));
    let ranges = "[10.0.0.0/8, 'fd00::/8', 192.0.2.1, 10.0.0.0/8]";
    assert_eq!(of(ranges).as_deref(), Some("10.0.0.0/8 fd00::/8 192.0.2.1/32"));
    assert_eq!(of("'10.0.0.0/8, ::/0'").as_deref(), Some("10.0.0.0/8 ::/0"));
    for (inner, expected) in [
        ("sourceRanges: [home]", "sourceRanges[0]: \"home\" is invalid: expected a CIDR"),
        (
            "sourceRanges: 10.0.0.1/8",
            "sourceRanges: \"10.0.0.1/8\" has host bits set; use 10.0.0.0/8",
        ),
        ("sourceRanges: 10.0.0.0/8, forwardingMethod: bypass", "sourceRanges: cannot be enforced"),
    ] {
        assert!(parse(&balancer(inner)).expect_err(inner).contains(expected), "{inner}");
    }
    let http =
        http("{url: 'http://10.0.0.9'}").replace("port: 80", "port: 80, sourceRanges: 10.0.0.0/8");
    assert!(parse(&http).expect_err("a proxy").contains("cannot be enforced with type http"));
}

#[test]
fn local_clients_and_cgroup_root_are_parsed() {
    for (word, whose) in
        [("host", LocalClients::Host), ("all", LocalClients::All), ("none", LocalClients::None)]
    {
        assert_eq!(good(&with(&format!("localClients: {word}"))).local_clients, whose);
    }
    let config = good(&with("cgroupRoot: /host/cgroup"));
    assert_eq!(config.cgroup_root.as_deref(), Some(Path::new("/host/cgroup")));
    for (line, expected) in [
        ("localClients: pods", "localClients: \"pods\" is invalid: expected host, all or none"),
        ("cgroupRoot: sys", "cgroupRoot: \"sys\" is invalid: expected an absolute path"),
        ("cgroupRoot: \"/a\\u0007\"", "is invalid: expected an absolute path"),
    ] {
        let error = parse(&with(line)).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn mss_clamp_accepts_a_keyword_or_a_size() {
    let clamp = |text: &str| parse(&with(&format!("mssClamp: {text}"))).map(|c| c.mss_clamp);
    assert_eq!(good(HEAD).mss_clamp, MssClamp::Off);
    for (text, expected) in [
        ("off", MssClamp::Off),
        ("auto", MssClamp::Auto),
        ("536", MssClamp::To(536)),
        ("65495", MssClamp::To(65_495)),
    ] {
        assert_eq!(clamp(text), Ok(expected));
    }
    for text in ["535", "65496", "-1", "99999999999", "some"] {
        let error = clamp(text).expect_err(text);
        let named = format!("mssClamp: \"{text}\" is invalid: expected auto, off, or a number");
        assert!(error.contains(&named), "{error}");
    }
}

#[test]
fn udp_idle_and_drain_timeouts_are_parsed() {
    let seconds = Duration::from_secs;
    let default = good(HEAD);
    assert_eq!((default.udp_idle, default.drain_timeout), (seconds(120), None));
    let set = good(&with("udpIdle: 30s\ndrainTimeout: 10m"));
    assert_eq!((set.udp_idle, set.drain_timeout), (seconds(30), Some(seconds(600))));
    for key in ["udpIdle", "drainTimeout"] {
        let error = parse(&with(&format!("{key}: 0s"))).expect_err(key);
        assert!(error.contains(key), "{error}");
    }
}

#[test]
fn a_draining_backend_has_weight_zero() {
    let text = "backends: [{address: 10.0.0.1}, {address: 10.0.0.2, weight: 5, drain: true}, \
                {address: 10.0.0.3, weight: 5, drain: false}]";
    let config = good(&balancer(text));
    let weights: Vec<_> = config.load_balancers[0].backends.iter().map(|b| b.weight).collect();
    assert_eq!(weights, [1, 0, 5]);
}

/// The hosts that each VIP prefers.
fn owners(config: &Config) -> Vec<(IpAddr, Vec<String>)> {
    let prefer = |vip: &Vip| match &vip.owner {
        Owner::Hosts { prefer } => prefer.clone(),
        other => panic!("{other:?}"),
    };
    config.vips.iter().map(|(address, vip)| (*address, prefer(vip))).collect()
}

#[test]
fn a_vip_without_any_balanced_port_gets_a_notice() {
    for (bind, expected) in [(false, true), (true, false)] {
        let balancer =
            format!("{{port: 8443, bindToVip: {bind}, backends: [{{address: 10.0.0.2}}]}}");
        let notices = good(&format!("{HEAD}loadBalancers: [{balancer}]\n")).notices;
        let found = notices.iter().any(|it| it.contains("none is bound to the VIP"));
        assert_eq!(found, expected, "{notices:?}");
    }
}

#[test]
fn every_key_is_documented() {
    use super::{balancers, health, keys, limits, peers, proxy, quorum, retired};

    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let read = |name| std::fs::read_to_string(docs.join(name)).expect(name);
    let page = read("hosts.md") + &read("proxy.md");
    let top_level: Vec<_> = keys::names().collect();
    let sections = [
        &top_level[..],
        &peers::KEYS,
        &limits::KEYS,
        &quorum::KEYS,
        &balancers::KEYS,
        &balancer_options::KEYS,
        &proxy::KEYS,
        &proxy::TCP_KEYS,
        &proxy::TIMEOUT_KEYS,
        &balancers::BACKEND_KEYS,
        &health::KEYS,
    ];
    for key in sections.concat().into_iter().chain(retired::keys()) {
        assert!(["`", "."].iter().any(|before| page.contains(&format!("{before}{key}`"))), "{key}");
    }
}
