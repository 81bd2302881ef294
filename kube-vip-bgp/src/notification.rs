//! BGP NOTIFICATION error codes (RFC 4271 §4.5).

use std::fmt;

/// Code and subcode of a NOTIFICATION message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notification(pub u8, pub u8);

impl Notification {
    pub(crate) const NOT_SYNCHRONIZED: Self = Self(1, 1);
    pub(crate) const BAD_LENGTH: Self = Self(1, 2);
    pub(crate) const BAD_TYPE: Self = Self(1, 3);
    pub(crate) const BAD_OPEN: Self = Self(2, 0);
    pub(crate) const BAD_VERSION: Self = Self(2, 1);
    pub(crate) const BAD_AS: Self = Self(2, 2);
    pub(crate) const BAD_IDENTIFIER: Self = Self(2, 3);
    pub(crate) const BAD_PARAMETER: Self = Self(2, 4);
    pub(crate) const BAD_HOLD_TIME: Self = Self(2, 6);
    pub(crate) const HOLD_TIMER_EXPIRED: Self = Self(4, 0);
    /// RFC 9687.
    pub(crate) const SEND_HOLD_TIMER_EXPIRED: Self = Self(8, 0);
    /// Cease: the agent is shutting down (RFC 4486).
    pub const SHUTDOWN: Self = Self(6, 2);
    /// Cease: the router is not in the configuration any more (RFC 4486).
    pub const DECONFIGURED: Self = Self(6, 3);
    /// Cease: BFD has found the path dead (RFC 9384).
    pub const BFD_DOWN: Self = Self(6, 10);

    /// A message that the session's state does not allow. The subcode names the state (RFC 6608 §3).
    pub(crate) const UNEXPECTED_IN_OPEN_SENT: Self = Self(5, 1);
    pub(crate) const UNEXPECTED_IN_OPEN_CONFIRM: Self = Self(5, 2);
    pub(crate) const UNEXPECTED_IN_ESTABLISHED: Self = Self(5, 3);
}

impl fmt::Display for Notification {
    /// Writes the meaning of a BGP NOTIFICATION, followed by its error code and subcode.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(code, subcode) = *self;
        let meaning = match (code, subcode) {
            (1, 1) => "not a BGP message",
            (1, 2) => "bad message length",
            (1, 3) => "bad message type",
            (2, 1) => "unsupported version",
            (2, 2) => "bad peer AS",
            (2, 3) => "bad router ID",
            (2, 4) => "unsupported optional parameter",
            (2, 6) => "unacceptable hold time",
            (2, 7) => "unsupported capability",
            (2, _) => "bad OPEN message",
            (3, 8) => "invalid next hop",
            (3, 11) => "malformed AS path",
            (3, _) => "bad UPDATE message",
            (4, _) => "hold timer expired",
            (5, _) => "unexpected message",
            (6, 1) => "maximum number of prefixes reached",
            (6, 2) => "administrative shutdown",
            (6, 3) => "peer de-configured",
            (6, 4) => "administrative reset",
            (6, 5) => "connection rejected",
            (6, 6) => "configuration change",
            (6, 7) => "connection collision",
            (6, 8) => "out of resources",
            (6, 9) => "hard reset",
            (6, 10) => "BFD down",
            (6, _) => "cease",
            (8, _) => "send hold timer expired",
            _ => "unknown error",
        };
        write!(f, "{meaning} ({code}/{subcode})")
    }
}
