//! Parses the forwarding, NAT and MSS clamping keys.

use kube_vip_common::nat::PortRange;

use super::reader::Section;
use crate::config::{Forwarding, MssClamp, NatSource};
use crate::text::quote;

/// Parses `forwardingMethod`. With `proxy`, the kernel's balancer is bypassed, so that the TCP proxy gets the packets.
pub(super) fn method(entry: &Section<'_>) -> Forwarding {
    let Some(text) = entry.text("forwardingMethod") else { return Forwarding::Auto };
    let word = text.value.to_ascii_lowercase();
    if word == "proxy" {
        return Forwarding::Bypass;
    }
    if let Some((_, method)) = Forwarding::ALL.iter().find(|(known, _)| *known == word) {
        return *method;
    }

    let words = Forwarding::ALL.map(|(word, _)| word).join(", ");
    let shown = quote(&text.value);
    entry
        .problem("forwardingMethod", format!("{shown} is invalid: expected one of {words}, proxy"));
    Forwarding::Auto
}

/// Parses `natSource`, which chooses the source address of NAT towards backends: the VIP or the node's address. The
/// node's address needs `natPorts`, and `has_nat_ports` tells whether that is set. After an error, the result is the
/// VIP.
pub(super) fn source(entry: &Section<'_>, has_nat_ports: bool) -> NatSource {
    let Some(text) = entry.text("natSource") else { return NatSource::Vip };
    match text.value.to_ascii_lowercase().as_str() {
        "vip" => return NatSource::Vip,
        "node" if has_nat_ports => return NatSource::Node,
        "node" => {
            let message = "`node` requires a range of unused host ports for \
                           NAT; set it at the top level, e.g. `natPorts: 28000-31999`";
            entry.problem("natSource", message);
        }
        _ => {
            let shown = quote(&text.value);
            entry.problem("natSource", format!("{shown} is invalid: expected vip or node"));
        }
    }
    NatSource::Vip
}

/// Parses `natPorts`, the range of the host's ports that NAT may use. Returns `None` if it is absent or `auto`, and
/// after reporting an invalid range.
pub(super) fn ports(section: &Section<'_>) -> Option<PortRange> {
    let text = section.text("natPorts")?;
    if section.has_value("natPorts", "auto") {
        return None;
    }

    match parse_port_range(&text.value) {
        Some(range) if !range.is_empty() && range.first >= 1024 => Some(range),
        _ => {
            let shown = quote(&text.value);
            let message = format!(
                "{shown} is invalid: expected a port range within 1024 to 65535, e.g. 28000-31999"
            );
            section.problem("natPorts", message);
            None
        }
    }
}

fn parse_port_range(text: &str) -> Option<PortRange> {
    let (first, last) = text.split_once('-')?;
    Some(PortRange { first: first.trim().parse().ok()?, last: last.trim().parse().ok()? })
}

/// Parses `mssClamp`, which limits TCP's maximum segment size: `off`, `auto` or a number of bytes.
pub(super) fn mss_clamp(section: &Section<'_>) -> MssClamp {
    /// From the default MSS (RFC 9293 §3.7.1) to the largest that fits an IPv4 packet.
    const SIZES: std::ops::RangeInclusive<u16> = 536..=65_495;

    let Some(text) = section.text("mssClamp") else { return MssClamp::Off };
    match (text.value.as_str(), text.value.parse()) {
        ("off" | "false", _) => MssClamp::Off,
        ("auto" | "true", _) => MssClamp::Auto,
        (_, Ok(size)) if SIZES.contains(&size) => MssClamp::To(size),
        (other, _) => {
            let message = format!(
                "{} is invalid: expected auto, off, or a number from {} to {}",
                quote(other),
                SIZES.start(),
                SIZES.end()
            );
            section.problem("mssClamp", message);
            MssClamp::Off
        }
    }
}
