//! Detects strict reverse path filtering, which drops asymmetric traffic on hosts with several cards.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::Path;

/// The `rp_filter` value for strict mode (RFC 3704 §2.2).
const STRICT: u8 = 1;

/// Returns those of the uplinks (`interfaces`) whose strict `rp_filter` may drop clients' packets.
///
/// That can happen if the route back to a client may use another device: if there are several uplinks, or if the
/// default route does not use this one.
pub(crate) fn strict<'a>(interfaces: impl Iterator<Item = &'a String>) -> Vec<&'a String> {
    let mut interfaces: Vec<_> = interfaces.collect();
    let has_several = interfaces.len() > 1;
    interfaces.retain(|name| {
        // The kernel uses the higher of the two values.
        let is_strict = read_rp_filter("all").max(read_rp_filter(name)) == STRICT;
        is_strict && (has_several || default_device().is_some_and(|device| device != **name))
    });
    interfaces
}

/// Returns the device of the preferred IPv4 default route, if there is one.
///
/// `/proc/net/route` is sorted by destination, so only its first route is read, even with a full routing table.
fn default_device() -> Option<String> {
    const ANY: &str = "00000000";

    let routes = BufReader::new(File::open("/proc/net/route").ok()?);
    // Skip the column headings.
    let line = routes.lines().nth(1)?.ok()?;
    let mut fields = line.split_whitespace();
    let device = fields.next()?;
    let destination = fields.next()?;

    let is_default_route = destination == ANY;
    let has_device = device != "*";
    (is_default_route && has_device).then(|| device.to_owned())
}

/// Returns a warning for each of the uplinks (`interfaces`) whose strict `rp_filter` may drop clients' packets.
pub(crate) fn notices<'a>(interfaces: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut notices = Vec::new();
    for name in strict(interfaces) {
        notices.push(format!(
            "net.ipv4.conf.{name}.rp_filter is 1 (strict): packets for local backends are \
             dropped if the route to the client uses another device; set it to 2 (loose)"
        ));
    }
    notices
}

/// Reads an interface's `rp_filter`, or 0 on error. The kernel uses the maximum of this and the value for `all`
/// (Documentation/networking/ip-sysctl.rst).
fn read_rp_filter(interface: &str) -> u8 {
    let path = Path::new("/proc/sys/net/ipv4/conf").join(interface).join("rp_filter");
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}
