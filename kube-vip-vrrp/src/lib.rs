//! VRRP versions 2 (RFC 3768) and 3 (RFC 9568), without I/O or a clock.
#![forbid(unsafe_code)]

mod advertisement;
mod compatibility;
mod router;

pub use advertisement::{Advertisement, DecodeError, PROTOCOL, Password, Version, multicast_group};
pub use compatibility::Mismatch;
pub use router::{Lease, Position, Received, Router, Settings, State};
