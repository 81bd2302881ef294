//! Bidirectional Forwarding Detection in asynchronous mode (RFC 5880), without echo, demand mode or authentication.

mod packet;
mod session;

pub use packet::{Packet, State};
pub use session::{Session, Timers};

/// The UDP port that control packets go to (RFC 5881 §4).
pub const PORT: u16 = 3784;

/// The source ports of control packets (RFC 5881 §4).
pub const SOURCE_PORTS: std::ops::RangeInclusive<u16> = 49152..=65535;

/// The TTL or hop limit required on sent and received packets (RFC 5881 §5).
pub const TTL: u8 = 255;
