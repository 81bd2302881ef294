//! The format of the Secret `wireguard`.
//!
//! Errors quote only values that have been parsed, because a key may have been pasted anywhere.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;

use crate::config::{Tunnel, TunnelKey, TunnelOptions, unfit_as_vip};
use crate::text::yaml::{self, Entry, Value};
use crate::text::{decode, is_dns_name, nearest, words};

/// The Secret's name.
pub const SECRET: &str = "wireguard";
/// The key of its data.
pub const TUNNELS: &str = "tunnels";

/// The eBPF programs know 256 devices, including those of overlays and bonds.
const MAX_TUNNELS: usize = 200;
/// This many fit in one netlink attribute.
const MAX_ALLOWED_IPS: usize = 1024;

/// Rekey-After-Time in the WireGuard paper: a session needs a handshake this often.
const MAX_KEEPALIVE: u16 = 120;

const FIELDS: [&str; 10] = [
    "vip",
    "privateKey",
    "peerPublicKey",
    "peerEndpoint",
    "allowedIPs",
    "listenPort",
    "presharedKey",
    "persistentKeepalive",
    "mtu",
    "hostPorts",
];

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Secret {
    pub tunnels: Vec<Tunnel>,
    pub options: BTreeMap<IpAddr, TunnelOptions>,
    pub errors: Vec<String>,
    /// Unknown fields, which Go kube-vip accepts too.
    pub warnings: Vec<String>,
}

/// Returns the valid tunnels, and one error for each invalid one. A VIP's network must not overlap any of `reserved`,
/// each of which comes with its description.
pub fn parse(bytes: &[u8], reserved: &[(IpNet, String)]) -> (Vec<Tunnel>, Vec<String>) {
    let Secret { tunnels, errors, .. } = parse_secret(bytes, reserved);
    (tunnels, errors)
}

/// Parses the YAML in the WireGuard Secret into tunnels, with their options, errors and warnings. An invalid tunnel is
/// skipped. `reserved` lists the networks that a VIP must not overlap, each with a description.
pub fn parse_secret(bytes: &[u8], reserved: &[(IpNet, String)]) -> Secret {
    let mut secret = Secret::default();
    let entries = match parse_tunnel_entries(bytes) {
        Ok(entries) => entries,
        Err(error) => {
            secret.errors.push(error.to_string());
            return secret;
        }
    };

    for entry in entries {
        let Entry { key: name, line, .. } = &entry;
        if !is_interface_name(name) {
            secret.errors.push(format!(
                "line {line}: invalid interface name; use up to 15 letters, digits, dots, dashes and underscores"
            ));
            continue;
        }

        if let Err(error) = secret.add_tunnel(&entry, reserved) {
            secret.errors.push(format!("tunnel {name} (line {line}): {error}"));
        }
        secret.warnings.extend(unknown_field_warning(&entry));
    }
    secret
}

impl Secret {
    /// Parses and validates a tunnel, and adds it with its options. It gets a firewall mark that no other tunnel has,
    /// if one is left. `reserved` lists the networks that its VIP must not overlap.
    fn add_tunnel(&mut self, entry: &Entry, reserved: &[(IpNet, String)]) -> Result<()> {
        let (tunnel, mut options) = parse_tunnel(entry)?;
        validate_tunnel(&tunnel, &self.tunnels, reserved)?;

        let is_free = |mark: &u8| self.options.values().all(|other| other.mark != *mark);
        if let Some(mark) = TunnelOptions::marks(tunnel.listen_port).find(is_free) {
            options.mark = mark;
        }

        self.options.insert(tunnel.vip.addr(), options);
        self.tunnels.push(tunnel);
        Ok(())
    }
}

/// A warning for a tunnel's first unknown field. The field's name is shown only if it looks like a word, so that a
/// misplaced private key never reaches the log.
fn unknown_field_warning(tunnel: &Entry) -> Option<String> {
    let Value::Map(fields) = &tunnel.value.value else { return None };
    let is_known = |field: &Entry| FIELDS.iter().any(|name| field.is(name));
    let Entry { key: field_name, line, .. } = fields.iter().find(|field| !is_known(field))?;

    let is_word = field_name.len() < 32
        && field_name.chars().all(|c| c.is_ascii_alphabetic() || "-_".contains(c));
    let shown = if is_word { format!(" {field_name}") } else { String::new() };
    let remedy = match nearest(field_name, &FIELDS) {
        Some(name) => format!("did you mean {name}?"),
        None => "remove it".to_owned(),
    };

    let tunnel_name = &tunnel.key;
    Some(format!("tunnel {tunnel_name} (line {line}): unknown field{shown} is ignored; {remedy}"))
}

/// Parses the Secret's YAML into its top-level entries, one for each tunnel. Fails if there are too many, or if none
/// has a map of fields.
fn parse_tunnel_entries(bytes: &[u8]) -> Result<Vec<Entry>> {
    let text = decode(bytes)?;
    let root = yaml::parse(&text).map_err(|error| anyhow!(syntax_error(&text, error.line)))?;

    let has_fields = |entry: &Entry| matches!(entry.value.value, Value::Map(_));
    match root.value {
        Value::Map(entries) if entries.len() > MAX_TUNNELS => {
            bail!("more than {MAX_TUNNELS} tunnels; let Services share addresses")
        }
        Value::Map(entries) if entries.iter().any(has_fields) => Ok(entries),
        _ => bail!("no tunnels; write an interface name like `wg0:`, with its fields below"),
    }
}

/// The error message for invalid YAML in the Secret. It points out typical mistakes of copying and pasting, but never
/// quotes the text, which holds private keys.
fn syntax_error(text: &str, error_line: Option<u64>) -> String {
    const NO_BREAK_SPACE: char = '\u{a0}';

    for (index, line) in text.lines().enumerate() {
        if line.contains(NO_BREAK_SPACE) || line.starts_with("```") {
            let number = index + 1;
            return format!("invalid YAML: line {number} has a no-break space or a Markdown fence");
        }
    }

    let place = error_line.map(|line| format!(" at line {line}")).unwrap_or_default();
    format!("invalid YAML{place}; check for tabs, repeated keys and an unquoted [IPv6]:PORT")
}

fn is_interface_name(name: &str) -> bool {
    (1..16).contains(&name.len())
        && !name.starts_with('.')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

/// Parses one tunnel's fields, and fails at the first that is missing or invalid. The hub is the remote WireGuard peer,
/// through which clients reach the VIP.
fn parse_tunnel(entry: &Entry) -> Result<(Tunnel, TunnelOptions)> {
    let node = &entry.value;
    let Value::Map(fields) = &node.value else {
        bail!("expected its fields, indented below it");
    };

    let vip = required_field(fields, "vip", "a unicast address like 10.0.0.100/24", parse_vip)?;
    let private_key =
        required_field(fields, "privateKey", "the 44 characters from `wg genkey`", parse_key)?;
    let peer_public_key =
        required_field(fields, "peerPublicKey", "the 44 characters from `wg pubkey`", parse_key)?;
    let (hub, hub_port) =
        required_field(fields, "peerEndpoint", "HOST:PORT or \"[IPv6]:PORT\"", parse_endpoint)?;
    let expected = format!("1 to {MAX_ALLOWED_IPS} client networks of the VIP's IP family");
    let allowed_ips = required_field(fields, "allowedIPs", &expected, |value| {
        parse_allowed_ips(value, vip.addr())
    })?;
    // The port is also the number of the tunnel's routing table, and 253 to 255 are the kernel's own tables.
    let listen_port = required_field(
        fields,
        "listenPort",
        "a port from 1 to 65535, except 253 to 255",
        parse_listen_port,
    )?;

    // `peer` is the hub as configured, and `endpoint` its socket address. A DNS name has none until it is resolved.
    let endpoint = hub.parse().ok().map(|address| SocketAddr::new(address, hub_port));
    let tunnel = Tunnel {
        name: entry.key.clone(),
        vip,
        private_key,
        peer_public_key,
        endpoint,
        peer: (hub, hub_port),
        allowed_ips,
        listen_port,
    };
    let options = parse_options(fields, &tunnel)?;
    Ok((tunnel, options))
}

/// Parses a tunnel's optional fields, and uses the defaults for those that are absent.
fn parse_options(fields: &[Entry], tunnel: &Tunnel) -> Result<TunnelOptions> {
    let defaults = TunnelOptions::new(tunnel.listen_port);
    // The smallest packet sizes that IPv4 and IPv6 must support (RFC 791 §3.1 and RFC 8200 §5).
    let min_mtu = if tunnel.vip.addr().is_ipv4() { 576 } else { 1280 };
    let read_mtu = |value: &Value| parse_u16(value).filter(|mtu| (min_mtu..=9000).contains(mtu));

    let preshared_key =
        optional_field(fields, "presharedKey", "the 44 characters from `wg genpsk`", parse_key)?;
    let keepalive =
        optional_field(fields, "persistentKeepalive", "seconds, like 25", parse_keepalive)?;
    let mtu = optional_field(fields, "mtu", &format!("{min_mtu} to 9000"), read_mtu)?;
    let host_ports = optional_field(fields, "hostPorts", "true or false", parse_boolean)?;

    Ok(TunnelOptions {
        preshared_key,
        keepalive: keepalive.unwrap_or(defaults.keepalive),
        mtu: mtu.unwrap_or(defaults.mtu),
        host_ports: host_ports.unwrap_or(defaults.host_ports),
        ..defaults
    })
}

/// Reads a field with `read`, and fails if it is absent, empty or invalid. `expected` describes a valid value.
fn required_field<T>(
    fields: &[Entry],
    name: &str,
    expected: &str,
    read: impl FnOnce(&Value) -> Option<T>,
) -> Result<T> {
    optional_field(fields, name, expected, read)?
        .ok_or_else(|| anyhow!("missing {name}; expected {expected}"))
}

/// Reads a field with `read`; `None` if it is absent or empty. `expected` describes a valid value in the error.
fn optional_field<T>(
    fields: &[Entry],
    name: &str,
    expected: &str,
    read: impl FnOnce(&Value) -> Option<T>,
) -> Result<Option<T>> {
    let Some(field) = fields.iter().find(|field| field.is(name)) else { return Ok(None) };
    let value = &field.value.value;
    if matches!(value, Value::Null) || trimmed_text(value) == Some("") {
        return Ok(None);
    }

    match read(value) {
        Some(parsed) => Ok(Some(parsed)),
        None => bail!("invalid {name}; expected {expected}"),
    }
}

fn parse_u16(value: &Value) -> Option<u16> {
    match value {
        Value::Int(number) => u16::try_from(*number).ok(),
        value => trimmed_text(value)?.parse().ok(),
    }
}

/// Parses the keepalive interval in seconds; `None` if it is invalid.
///
/// Keepalives cannot be turned off, because a session needs a handshake every [`MAX_KEEPALIVE`] seconds. `0` and `off`
/// therefore select that longest interval.
fn parse_keepalive(value: &Value) -> Option<u16> {
    match parse_u16(value) {
        Some(0) => Some(MAX_KEEPALIVE),
        Some(seconds) => Some(seconds.min(MAX_KEEPALIVE)),
        None if parse_boolean(value) == Some(false) => Some(MAX_KEEPALIVE),
        None => None,
    }
}

fn parse_boolean(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(is_on) => Some(*is_on),
        value => match &*trimmed_text(value)?.to_lowercase() {
            "true" | "on" | "yes" => Some(true),
            "false" | "off" | "no" => Some(false),
            _ => None,
        },
    }
}

fn trimmed_text(value: &Value) -> Option<&str> {
    if let Value::Text(text) = value { Some(text.trim()) } else { None }
}

/// Parses a tunnel's VIP, with or without a prefix length. Returns `None` if it is invalid or cannot be a VIP.
fn parse_vip(value: &Value) -> Option<IpNet> {
    let text = trimmed_text(value)?;
    // `words::network` accepts a bare address. It comes second, because it would clear the host bits of a CIDR.
    let vip = text.parse::<IpNet>().ok().or_else(|| words::network(text))?;
    let can_be_vip = unfit_as_vip(vip.addr()).is_none();
    can_be_vip.then_some(vip)
}

/// Parses a WireGuard key, 32 bytes in Base64. All zeros are invalid, because WireGuard takes them to mean "no key".
fn parse_key(value: &Value) -> Option<TunnelKey> {
    let bytes = STANDARD.decode(trimmed_text(value)?).ok()?.try_into().ok()?;
    (bytes != [0; 32]).then_some(TunnelKey(bytes))
}

/// Parses `HOST:PORT`, where the host is an IP address or a DNS name. The unspecified address and port 0 are invalid.
fn parse_endpoint(value: &Value) -> Option<(String, u16)> {
    let text = trimmed_text(value)?;
    let (host, port) = match text.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => return None,
        Ok(address) => (address.ip().to_string(), address.port()),
        Err(_) => {
            let (host, port) = text.split_once(':').filter(|(host, _)| is_dns_name(host))?;
            (host.to_owned(), port.parse().ok()?)
        }
    };
    (port != 0).then_some((host, port))
}

/// Parses `allowedIPs`, a list or comma-separated text as in `wg`'s files, and keeps the networks of the VIP's IP
/// family. Returns `None` if one is invalid, or if none or too many remain.
fn parse_allowed_ips(value: &Value, vip: IpAddr) -> Option<BTreeSet<IpNet>> {
    let items: Vec<&Value> = match value {
        Value::List(nodes) => nodes.iter().map(|node| &node.value).collect(),
        single => vec![single],
    };

    let mut networks = BTreeSet::new();
    for item in items {
        for word in words::list(trimmed_text(item)?) {
            let network = words::network(word)?;
            if network.addr().is_ipv4() == vip.is_ipv4() {
                networks.insert(network);
            }
        }
    }
    (1..=MAX_ALLOWED_IPS).contains(&networks.len()).then_some(networks)
}

/// Parses a tunnel's listen port. The port is also the number of the tunnel's routing table, so it must not be 253 to
/// 255, which are the kernel's own tables.
fn parse_listen_port(value: &Value) -> Option<u16> {
    parse_u16(value).filter(|port| !matches!(port, 0 | 253..=255))
}

/// Validates a tunnel. Its two keys must differ, its VIP's network must overlap neither a `reserved` network nor the
/// hub (the remote WireGuard peer), and it must not clash with one of the `others`.
fn validate_tunnel(tunnel: &Tunnel, others: &[Tunnel], reserved: &[(IpNet, String)]) -> Result<()> {
    ensure!(
        tunnel.private_key != tunnel.peer_public_key,
        "peerPublicKey equals privateKey; use the hub's public key"
    );

    for (network, description) in reserved {
        ensure_no_overlap(&tunnel.vip, network, description)?;
    }
    if let Some(hub) = tunnel.endpoint {
        ensure_no_overlap(&tunnel.vip, &IpNet::from(hub.ip()), "its peerEndpoint")?;
    }

    for other in others {
        if let Some(shared) = describe_clash(tunnel, other) {
            bail!("{} already uses {shared}; give each tunnel its own", other.name);
        }
    }
    Ok(())
}

/// Fails if a VIP's network overlaps `network`, which the error explains with `description`.
fn ensure_no_overlap(vip: &IpNet, network: &IpNet, description: &str) -> Result<()> {
    let overlaps = network.contains(vip) || vip.contains(network);
    ensure!(
        !overlaps,
        "vip {vip} overlaps {network}, {description}; use a longer prefix or another network"
    );
    Ok(())
}

/// Describes what two tunnels share although they must not: the VIP, the listen port, or the keys and the hub.
fn describe_clash(tunnel: &Tunnel, other: &Tunnel) -> Option<String> {
    if other.vip.addr() == tunnel.vip.addr() {
        Some(format!("vip {}", tunnel.vip.addr()))
    } else if other.listen_port == tunnel.listen_port {
        Some(format!("listenPort {}", tunnel.listen_port))
    } else if has_same_session(other, tunnel) {
        Some("this privateKey at the same hub".to_owned())
    } else {
        None
    }
}

fn has_same_session(one: &Tunnel, other: &Tunnel) -> bool {
    one.private_key == other.private_key
        && one.peer_public_key == other.peer_public_key
        && one.peer == other.peer
}
