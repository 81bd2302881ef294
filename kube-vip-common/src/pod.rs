//! Lets aya copy these types between the agent and the kernel.

use aya::Pod;

use crate::address::Address;
use crate::affinity::Affinity;
use crate::backend::Backend;
use crate::capture::{CaptureControl, CapturedPacket};
use crate::client::{ClientEnd, ClientKey};
use crate::clock::Clock;
use crate::device::{Device, Mirror};
use crate::egress::Tunnels;
use crate::event::{Event, EventTime};
use crate::filter::Filter;
use crate::flow::{Endpoint4, Endpoint6, Tuple4, Tuple6};
use crate::flow_cache::{Bucket, Seeds};
use crate::fragment::{Fate, FragmentKey};
use crate::frontend::{Frontend, FrontendKey, Listed};
use crate::growth::{Budget, NewFlows};
use crate::handshake::Handshakes;
use crate::lease::Lease;
use crate::nat::{Nat4, Nat6, PortRange};
use crate::node::{Node, Peer, PeerKey, Uplink};
use crate::pool::PooledTable;
use crate::rate::{Allowance, Client};
use crate::settings::Settings;
use crate::source::Source;
use crate::stats::{BackendTraffic, Count, Traffic};
use crate::stray::Stray;
use crate::table::Line;
use crate::vip::Vip;

macro_rules! pod {
    ($($type:ty),+ $(,)?) => {
        $(
            // SAFETY: the type is `repr(C)`, has no padding (its fields fill the size asserted
            // beside it) and any bytes are a value of it.
            unsafe impl Pod for $type {}
        )+
    };
}

pod!(
    Address,
    Affinity,
    Allowance,
    Backend,
    BackendTraffic,
    Bucket,
    Budget,
    NewFlows,
    Client,
    ClientEnd,
    ClientKey,
    Clock,
    Count,
    Device,
    Mirror,
    CaptureControl,
    CapturedPacket,
    Tunnels,
    Endpoint4,
    Endpoint6,
    Event,
    EventTime,
    Fate,
    Filter,
    FragmentKey,
    Frontend,
    FrontendKey,
    Handshakes,
    Lease,
    Line,
    Listed,
    Nat4,
    Nat6,
    Node,
    Peer,
    PeerKey,
    PooledTable,
    PortRange,
    Seeds,
    Settings,
    Source,
    Stray,
    Traffic,
    Tuple4,
    Tuple6,
    Uplink,
    Vip,
);
