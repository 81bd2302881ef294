//! UPnP errors, with remedies.

use std::io;

/// A failed search or request.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Nothing answered the search with a suitable service.
    #[error(
        "no gateway answered; enable UPnP on the router, and allow UDP from port 1900 in the node's firewall"
    )]
    NoGateway,
    /// The gateway is unreachable.
    #[error("failed to reach the gateway: {0}")]
    Io(#[from] io::Error),
    /// The reply could not be used.
    #[error("invalid reply from the gateway: {0}")]
    Invalid(String),
    /// The gateway refused, with this UPnP error code.
    #[error("the gateway replied with error {}{}", .0, explain(*.0))]
    Fault(u16),
}

impl Error {
    /// The error for an invalid reply. `reason` may quote the gateway, so it is truncated and stripped of control
    /// characters.
    pub(crate) fn invalid(reason: impl std::fmt::Display) -> Self {
        let reason = reason.to_string();
        let printable = reason.chars().filter(|c| !c.is_control());
        Self::Invalid(printable.take(200).collect())
    }
}

/// The meaning of a UPnP error code and a remedy, to append to a message; empty for other codes.
fn explain(code: u16) -> &'static str {
    match code {
        606 => " (not authorized); check the router's UPnP rules, or use a port above 1023",
        701 | 728 => " (table full); remove unused mappings from the router",
        703 => " (pinholes not allowed); allow them in the router's UPnP settings",
        718 | 729 => {
            " (conflict); the port is forwarded to another host, or the router does not allow it"
        }
        _ => "",
    }
}
