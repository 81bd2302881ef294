//! The interfaces: where VIPs are and packets arrive, and where replies leave besides.

use super::reader::{Located, Section};
use crate::config::{ReplyDevices, XdpMode};
use crate::text::quote;

/// The word of `replyDevices` that stands for the usual kinds.
const BY_KIND: &str = "auto";
/// A pattern that is longer would take all the rest of its line.
const LONGEST_PATTERN: usize = 64;

/// `interface`, then `uplinks`: the first is the one VIPs are on.
pub(super) fn read(section: &Section<'_>) -> Option<(String, Vec<String>)> {
    let first = section.words("interface");
    if first.is_empty() {
        let way_out = "write the name of the network interface for the virtual IP, like eth0";
        section.missing("interface", &format!("missing; {way_out}"));
        return None;
    }
    let words = [first, section.words("uplinks")].concat();
    let mut names: Vec<String> = Vec::new();
    for word in &words {
        if let Some(message) = unfit(&word.value) {
            section.findings.problem(word.line, &word.path, message);
        } else if names.contains(&word.value) {
            let message = format!("{} is there twice; write it once", word.value);
            section.findings.problem(word.line, &word.path, message);
        } else {
            names.push(word.value.clone());
        }
    }
    let whole = names.len() == words.len() && !names.is_empty();
    whole.then(|| (names.remove(0), names))
}

fn unfit(name: &str) -> Option<String> {
    // `ALTIFNAMSIZ` (include/uapi/linux/if.h) with its end: the first name is shorter, others need not be.
    if name.len() > 127 {
        let length = name.len();
        return Some(format!(
            "{} has {length} bytes; interface names have at most 127",
            quote(name)
        ));
    }
    let refused = name.contains(is_bad) || name == "." || name == "..";
    let message =
        || format!("{} is not the name of an interface; `ip link` lists them", quote(name));
    refused.then(message)
}

fn is_bad(c: char) -> bool {
    c.is_whitespace() || c.is_control() || matches!(c, '/' | ':')
}

/// `replyDevices`: names with `*` for any characters, and `auto`.
pub(super) fn reply_devices(section: &Section<'_>) -> ReplyDevices {
    if !section.has("replyDevices") {
        return ReplyDevices::default();
    }
    let mut devices = ReplyDevices { by_kind: false, names: Vec::new() };
    for Located { value, line, path } in section.words("replyDevices") {
        if value == BY_KIND {
            devices.by_kind = true;
        } else if value.len() > LONGEST_PATTERN || value.contains(is_bad) {
            let message = format!(
                "{} is neither the name of an interface nor a pattern like vxlan*, nor {BY_KIND}",
                quote(&value)
            );
            section.findings.problem(line, &path, message);
        } else {
            devices.names.push(value);
        }
    }
    devices
}

pub(super) fn xdp_mode(section: &Section<'_>) -> XdpMode {
    let Some(text) = section.text("xdpMode") else { return XdpMode::default() };
    if let Some((_, mode)) =
        XdpMode::ALL.iter().find(|(name, _)| name.eq_ignore_ascii_case(&text.value))
    {
        return *mode;
    }
    let names = XdpMode::ALL.map(|(name, _)| name).join(", ");
    section
        .problem("xdpMode", format!("{} is not a mode; write one of {names}", quote(&text.value)));
    XdpMode::default()
}
