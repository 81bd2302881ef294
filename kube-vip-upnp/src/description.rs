//! Finds the services that forward ports in a device description.

use crate::http::Url;
use crate::{Error, xml};

/// In order of preference.
const IPV4_SERVICES: [&str; 3] = [
    "urn:schemas-upnp-org:service:WANIPConnection:2",
    "urn:schemas-upnp-org:service:WANIPConnection:1",
    "urn:schemas-upnp-org:service:WANPPPConnection:1",
];
const IPV6_SERVICES: [&str; 1] = ["urn:schemas-upnp-org:service:WANIPv6FirewallControl:1"];

#[derive(Clone, Debug)]
pub(crate) struct Service {
    pub(crate) kind: &'static str,
    pub(crate) control: Url,
}

/// Parses a gateway's UPnP device description, which was fetched from `location`. Returns its services for opening
/// ports in the IP version of `location`, each with its control URL.
pub(crate) fn services(text: &str, location: &Url) -> Result<Vec<Service>, Error> {
    let text = xml::declare_prefixes(text);
    let document = xml::parse(&text)?;

    // Control URLs are relative to the description's `URLBase`, or else to its own location.
    let url_base = xml::text(document.root(), "URLBase").unwrap_or_default();
    let base = location.join(url_base)?;
    let kinds = if location.server.is_ipv4() { &IPV4_SERVICES[..] } else { &IPV6_SERVICES };

    let mut services = Vec::new();
    for &kind in kinds {
        let element = document.descendants().find(|node| {
            node.has_tag_name("service") && xml::text(*node, "serviceType") == Some(kind)
        });
        if let Some(element) = element
            && let Some(control) = xml::text(element, "controlURL")
        {
            services.push(Service { kind, control: base.join(control)? });
        }
    }
    Ok(services)
}
