//! The format of the Secret `wireguard`.
//!
//! Errors quote only values that have been parsed, because a key may have been pasted anywhere.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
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

#[doc(hidden)]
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
#[doc(hidden)]
pub fn parse_secret(bytes: &[u8], reserved: &[(IpNet, String)]) -> Secret {
    let mut secret = Secret::default();
    let entries = match entries(bytes) {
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
        secret.warnings.extend(unknown_field(&entry));
    }
    secret
}

impl Secret {
    /// Parses and validates a tunnel, and adds it with a firewall mark that no other has, if one is left.
    fn add_tunnel(&mut self, entry: &Entry, reserved: &[(IpNet, String)]) -> Result<()> {
        let (tunnel, mut options) = tunnel(entry)?;
        check(&tunnel, &self.tunnels, reserved)?;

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
fn unknown_field(tunnel: &Entry) -> Option<String> {
    let Value::Map(fields) = &tunnel.value.value else { return None };
    let Entry { key, line, .. } =
        fields.iter().find(|field| !FIELDS.iter().any(|name| field.is(name)))?;

    let is_word =
        key.len() < 32 && key.chars().all(|c| c.is_ascii_alphabetic() || "-_".contains(c));
    let shown = if is_word { format!(" {key}") } else { String::new() };
    let remedy = match nearest(key, &FIELDS) {
        Some(name) => format!("did you mean {name}?"),
        None => "remove it".to_owned(),
    };
    Some(format!("tunnel {} (line {line}): unknown field{shown} is ignored; {remedy}", tunnel.key))
}

/// Parses the Secret's YAML into its top-level entries, one for each tunnel. Fails if there are too many, or if none is
/// a map.
fn entries(bytes: &[u8]) -> Result<Vec<Entry>> {
    let text = decode(bytes).context("invalid text encoding; use UTF-8")?;
    let root = yaml::parse(&text).map_err(|error| anyhow!(syntax_error(&text, error.line)))?;

    match root.value {
        Value::Map(all) if all.len() > MAX_TUNNELS => {
            bail!("more than {MAX_TUNNELS} tunnels; let Services share addresses")
        }
        Value::Map(all) if all.iter().any(|entry| matches!(entry.value.value, Value::Map(_))) => {
            Ok(all)
        }
        _ => bail!("no tunnels; write an interface name like `wg0:`, with its fields below"),
    }
}

/// The error message for invalid YAML in the Secret. It points out typical mistakes of copying and pasting, but never
/// quotes the text, which holds private keys.
fn syntax_error(text: &str, line: Option<u64>) -> String {
    if let Some(index) =
        text.lines().position(|line| line.contains('\u{a0}') || line.starts_with("```"))
    {
        return format!(
            "invalid YAML: line {} has a no-break space or a Markdown fence",
            index + 1
        );
    }

    let place = line.map(|line| format!(" at line {line}")).unwrap_or_default();
    format!("invalid YAML{place}; check for tabs, repeated keys and an unquoted [IPv6]:PORT")
}

fn is_interface_name(name: &str) -> bool {
    (1..16).contains(&name.len())
        && !name.starts_with('.')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

/// Parses one tunnel's fields, and fails at the first that is missing or invalid.
fn tunnel(entry: &Entry) -> Result<(Tunnel, TunnelOptions)> {
    let Value::Map(fields) = &entry.value.value else {
        bail!("expected its fields, indented below it");
    };

    let vip = required(fields, "vip", "a unicast address like 10.0.0.100/24", vip)?;
    let private_key = required(fields, "privateKey", "the 44 characters from `wg genkey`", key)?;
    let peer_public_key =
        required(fields, "peerPublicKey", "the 44 characters from `wg pubkey`", key)?;
    let (hub, hub_port) =
        required(fields, "peerEndpoint", "HOST:PORT or \"[IPv6]:PORT\"", peer_endpoint)?;
    let expected = format!("1 to {MAX_ALLOWED_IPS} client networks of the VIP's IP family");
    let allowed_ips =
        required(fields, "allowedIPs", &expected, |value| networks(value, vip.addr()))?;
    let listen_port =
        required(fields, "listenPort", "a port from 1 to 65535, except 253 to 255", port)?;

    let tunnel = Tunnel {
        name: entry.key.clone(),
        vip,
        private_key,
        peer_public_key,
        endpoint: hub.parse().ok().map(|address| SocketAddr::new(address, hub_port)),
        peer: (hub, hub_port),
        allowed_ips,
        listen_port,
    };
    let options = options(fields, &tunnel)?;
    Ok((tunnel, options))
}

/// Parses a tunnel's optional fields, and uses the defaults for those that are absent.
fn options(fields: &[Entry], tunnel: &Tunnel) -> Result<TunnelOptions> {
    let defaults = TunnelOptions::new(tunnel.listen_port);
    // The smallest packet sizes that IPv4 and IPv6 must support (RFC 791 §3.1 and RFC 8200 §5).
    let min_mtu = if tunnel.vip.addr().is_ipv4() { 576 } else { 1280 };
    let read_mtu = |value: &Value| number(value).filter(|mtu| (min_mtu..=9000).contains(mtu));

    let preshared_key =
        optional(fields, "presharedKey", "the 44 characters from `wg genpsk`", key)?;
    let keepalive = optional(fields, "persistentKeepalive", "seconds, like 25", keepalive)?;
    let mtu = optional(fields, "mtu", &format!("{min_mtu} to 9000"), read_mtu)?;
    let host_ports = optional(fields, "hostPorts", "true or false", switch)?;

    Ok(TunnelOptions {
        preshared_key,
        keepalive: keepalive.unwrap_or(defaults.keepalive),
        mtu: mtu.unwrap_or(defaults.mtu),
        host_ports: host_ports.unwrap_or(defaults.host_ports),
        ..defaults
    })
}

fn required<T>(
    fields: &[Entry],
    name: &str,
    expected: &str,
    read: impl FnOnce(&Value) -> Option<T>,
) -> Result<T> {
    optional(fields, name, expected, read)?
        .ok_or_else(|| anyhow!("missing {name}; expected {expected}"))
}

/// Reads a field with `read`; `None` if it is absent or empty. `expected` describes a valid value in the error.
fn optional<T>(
    fields: &[Entry],
    name: &str,
    expected: &str,
    read: impl FnOnce(&Value) -> Option<T>,
) -> Result<Option<T>> {
    let Some(field) = fields.iter().find(|field| field.is(name)) else { return Ok(None) };
    let value = &field.value.value;
    if matches!(value, Value::Null) || text(value) == Some("") {
        return Ok(None);
    }

    match read(value) {
        Some(parsed) => Ok(Some(parsed)),
        None => bail!("invalid {name}; expected {expected}"),
    }
}

fn number(value: &Value) -> Option<u16> {
    match value {
        Value::Int(number) => u16::try_from(*number).ok(),
        value => text(value)?.parse().ok(),
    }
}

/// Parses the keepalive interval in seconds; `None` if it is invalid.
///
/// Keepalives cannot be turned off, because a session needs a handshake every [`MAX_KEEPALIVE`] seconds. `0` and `off`
/// therefore select that longest interval.
fn keepalive(value: &Value) -> Option<u16> {
    match number(value) {
        Some(0) => Some(MAX_KEEPALIVE),
        Some(seconds) => Some(seconds.min(MAX_KEEPALIVE)),
        None if switch(value) == Some(false) => Some(MAX_KEEPALIVE),
        None => None,
    }
}

fn switch(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(is_on) => Some(*is_on),
        value => match &*text(value)?.to_lowercase() {
            "true" | "on" | "yes" => Some(true),
            "false" | "off" | "no" => Some(false),
            _ => None,
        },
    }
}

fn text(value: &Value) -> Option<&str> {
    if let Value::Text(text) = value { Some(text.trim()) } else { None }
}

/// Parses a tunnel's VIP, with or without a prefix length. Returns `None` if it is invalid or cannot be a VIP.
fn vip(value: &Value) -> Option<IpNet> {
    let text = text(value)?;
    let vip = text.parse::<IpNet>().ok().or_else(|| words::network(text))?;
    unfit_as_vip(vip.addr()).is_none().then_some(vip)
}

/// WireGuard takes zeros to mean "no key".
fn key(value: &Value) -> Option<TunnelKey> {
    let bytes = STANDARD.decode(text(value)?).ok()?.try_into().ok()?;
    (bytes != [0; 32]).then_some(TunnelKey(bytes))
}

/// Parses `HOST:PORT`, where the host is an IP address or a DNS name.
fn peer_endpoint(value: &Value) -> Option<(String, u16)> {
    let text = text(value)?;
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
fn networks(value: &Value, vip: IpAddr) -> Option<BTreeSet<IpNet>> {
    let texts = match value {
        Value::List(all) => all.iter().map(|item| text(&item.value)).collect::<Option<_>>()?,
        value => vec![text(value)?],
    };

    let all = texts.into_iter().flat_map(words::list).map(words::network);
    let mut all = all.collect::<Option<BTreeSet<_>>>()?;
    all.retain(|network| network.addr().is_ipv4() == vip.is_ipv4());
    (1..=MAX_ALLOWED_IPS).contains(&all.len()).then_some(all)
}

/// Parses a tunnel's listen port. The port is also the number of the tunnel's routing table, so it must not be 253 to
/// 255, which are the kernel's own tables.
fn port(value: &Value) -> Option<u16> {
    number(value).filter(|port| !matches!(port, 0 | 253..=255))
}

/// Validates a tunnel. Its two keys must differ, and its VIP's network must overlap neither a `reserved` network nor
/// the hub, the remote WireGuard peer. It must not share its VIP, port or session with one of the `others`.
fn check(tunnel: &Tunnel, others: &[Tunnel], reserved: &[(IpNet, String)]) -> Result<()> {
    let Tunnel { vip, listen_port, .. } = tunnel;
    ensure!(
        tunnel.private_key != tunnel.peer_public_key,
        "peerPublicKey equals privateKey; use the hub's public key"
    );

    let hub =
        tunnel.endpoint.map(|endpoint| (IpNet::from(endpoint.ip()), "its peerEndpoint".to_owned()));
    for (network, description) in reserved.iter().chain(&hub) {
        let overlaps = network.contains(vip) || vip.contains(network);
        ensure!(
            !overlaps,
            "vip {vip} overlaps {network}, {description}; use a longer prefix or another network"
        );
    }

    for other in others {
        let shared = if other.vip.addr() == vip.addr() {
            format!("vip {}", vip.addr())
        } else if other.listen_port == *listen_port {
            format!("listenPort {listen_port}")
        } else if has_same_session(other, tunnel) {
            "this privateKey at the same hub".to_owned()
        } else {
            continue;
        };
        bail!("{} already uses {shared}; give each tunnel its own", other.name);
    }
    Ok(())
}

fn has_same_session(one: &Tunnel, other: &Tunnel) -> bool {
    one.private_key == other.private_key
        && one.peer_public_key == other.peer_public_key
        && one.peer == other.peer
}
