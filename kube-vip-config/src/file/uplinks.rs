//! Parses `interface`, `uplinks`, `replyDevices` and `xdpMode`.

use super::reader::{Located, Section};
use crate::config::{ReplyDevices, XdpMode};
use crate::text::quote;

/// The `replyDevices` entry that selects devices by link type.
const BY_KIND: &str = "auto";
const MAX_PATTERN_LEN: usize = 64;

/// The network interfaces that the file names.
#[derive(Default)]
pub(super) struct Interfaces {
    pub(super) primary: String,
    /// The additional interfaces on which traffic arrives.
    pub(super) uplinks: Vec<String>,
}

/// Parses `interface` and `uplinks` as one list, whose first name is the primary interface. Returns `None` after
/// reporting a missing, invalid or repeated name.
pub(super) fn read(section: &Section<'_>) -> Option<Interfaces> {
    let interface_words = section.string_list("interface");
    if interface_words.is_empty() {
        let remedy = "set the network interface for the VIP, e.g. eth0";
        section.report_missing("interface", &format!("missing; {remedy}"));
        return None;
    }

    let words = [interface_words, section.string_list("uplinks")].concat();
    let mut names: Vec<String> = Vec::new();
    for word in &words {
        if let Some(message) = interface_name_error(&word.value) {
            section.diagnostics.problem(word.line, &word.path, message);
        } else if names.contains(&word.value) {
            let message = format!("{} is listed twice; remove one", word.value);
            section.diagnostics.problem(word.line, &word.path, message);
        } else {
            names.push(word.value.clone());
        }
    }

    let are_all_valid = names.len() == words.len();
    if !are_all_valid || names.is_empty() {
        return None;
    }
    let primary = names.remove(0);
    Some(Interfaces { primary, uplinks: names })
}

/// The error message for a name that no Linux interface can have.
fn interface_name_error(name: &str) -> Option<String> {
    // An interface's alternative name may be as long as `ALTIFNAMSIZ` (include/uapi/linux/if.h), less the final NUL.
    if name.len() > 127 {
        let length = name.len();
        return Some(format!(
            "{} has {length} bytes; interface names have at most 127",
            quote(name)
        ));
    }

    if name.contains(is_forbidden_char) || name == "." || name == ".." {
        return Some(format!(
            "{} is invalid: expected an interface name; see `ip link`",
            quote(name)
        ));
    }
    None
}

fn is_forbidden_char(c: char) -> bool {
    c.is_whitespace() || c.is_control() || matches!(c, '/' | ':')
}

/// Parses `replyDevices`: the devices, such as an overlay's, through which replies may leave instead of an uplink. Its
/// entries are names with `*` wildcards, and `auto`, which selects devices by their kind.
pub(super) fn reply_devices(section: &Section<'_>) -> ReplyDevices {
    if !section.has("replyDevices") {
        return ReplyDevices::default();
    }

    let mut devices = ReplyDevices { by_kind: false, names: Vec::new() };
    for Located { value, line, path } in section.string_list("replyDevices") {
        if value == BY_KIND {
            devices.by_kind = true;
        } else if value.len() > MAX_PATTERN_LEN || value.contains(is_forbidden_char) {
            let message = format!(
                "{} is invalid: expected an interface name, a pattern like vxlan*, or {BY_KIND}",
                quote(&value)
            );
            section.diagnostics.problem(line, &path, message);
        } else {
            devices.names.push(value);
        }
    }
    devices
}

/// Parses `xdpMode`. An unknown value is reported, and gives the default.
pub(super) fn xdp_mode(section: &Section<'_>) -> XdpMode {
    let Some(text) = section.text("xdpMode") else { return XdpMode::default() };
    for (name, mode) in XdpMode::ALL {
        if name.eq_ignore_ascii_case(&text.value) {
            return mode;
        }
    }

    let names = XdpMode::ALL.map(|(name, _)| name).join(", ");
    let message = format!("{} is invalid: expected one of {names}", quote(&text.value));
    section.problem("xdpMode", message);
    XdpMode::default()
}
