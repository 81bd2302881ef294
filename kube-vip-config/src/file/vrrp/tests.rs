use super::*;
use crate::config::{Config, ConfigError};

fn parse(vrrp: &str) -> Result<Config, ConfigError> {
    Config::parse(
        &format!("interface: eth0\nvip: [10.0.0.100, 'fd00::100']\nvrrp: {vrrp}\n"),
        "f",
        "host",
    )
}

#[test]
fn an_id_is_enough_and_ipv6_follows_the_ipv4_group() {
    let config = parse("{id: 51}").unwrap();
    let vips: Vec<IpAddr> = config.vips.addresses().copied().collect();
    assert_eq!(config.election.vrrp_groups(), [Group::new(51, vips.clone())]);
    assert_eq!(config.election.vrrp_groups()[0].advertisement().addresses, vips[..1]);
}

#[test]
fn groups_have_their_own_vips_and_interfaces() {
    let config =
        parse("[{id: 1, vip: 10.0.0.100, interface: eth1}, {id: 1, vip: 'fd00::100'}]").unwrap();
    let interfaces: Vec<_> =
        config.vips.addresses().filter_map(|vip| config.interface_of(vip)).collect();
    assert_eq!(interfaces, ["eth1", "eth0"]);
    assert_eq!(config.uplinks, ["eth1"]);
}

#[test]
fn commands_are_split_but_not_expanded() {
    let config = parse(r#"{id: 1, notify: "/bin/x 'a b' $HOME *"}"#).unwrap();
    assert_eq!(config.election.vrrp_groups()[0].notify[0].command.arguments, ["a b", "$HOME", "*"]);
}

#[test]
fn errors_name_the_key_and_the_cause() {
    for (vrrp, expected) in [
        ("{}", "vrrp.id: missing"),
        ("{id: 256}", "from 1 to 255"),
        ("{id: 1, interval: 500ms}", "version 3 allows fractions"),
        ("{id: 1, interval: 0s, version: 3}", "a multiple of 10ms"),
        ("{id: 1, version: 3, password: x}", "has no password"),
        ("{id: 1, password: 0x10}", "put it in quotes"),
        ("{id: 1, peers: ['fd00::2']}", "own IPv4 address"),
        ("{id: 1, vip: 10.0.0.100}", "fd00::100 is in no group"),
        ("[{id: 1}, {id: 2}]", "already in another group"),
        ("{id: 1, track: [{weight: 1}]}", "track[0].port: missing"),
        ("{id: 1, track: [{interface: a, weight: -255}]}", "from -254 to 254"),
        ("{id: 1, track: [{command: a | b}]}", "no shell is used"),
        ("{id: 1, notify: ./a}", "absolute path"),
        ("{id: 1}\nelection: file", "conflicts with `vrrp`"),
        ("{id: 1}\nsingleNode: true", "conflicts with `vrrp`"),
    ] {
        let error = parse(vrrp).unwrap_err().to_string();
        assert!(error.contains(expected), "{vrrp}: {error}");
    }
}

#[test]
fn every_key_is_documented() {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/vrrp.md")).unwrap();
    KEYS.iter().for_each(|key| assert!(page.contains(&format!("`{key}`")), "{key}"));
}
