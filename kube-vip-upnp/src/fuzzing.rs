//! The entry point for fuzzers.

use hyper::StatusCode;

use crate::http::Url;
use crate::{description, http, soap, ssdp};

/// Fuzz target: parses the bytes as a device description, an SSDP search reply, an HTTP reply and a SOAP reply. Asserts
/// that no resulting URL points to another host than the one that replied.
pub fn upnp(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let base = Url { server: ([192, 0, 2, 1], 1900).into(), path: "/".to_owned() };

    let services = description::services(&text, &base).unwrap_or_default();
    for service in services {
        assert!(service.control.server.ip() == base.server.ip());
    }
    if let Ok(location) = ssdp::location(&text, base.server) {
        assert!(location.server.ip() == base.server.ip());
    }

    if let Ok(Some((_, body))) = http::parse_reply(bytes, /* is_closed */ true) {
        assert!(body.chars().count() <= bytes.len());
    }
    if let Err(error) = soap::outputs(StatusCode::OK, &text, "AddPinhole") {
        assert!(!error.to_string().contains('\n'));
    }
}
