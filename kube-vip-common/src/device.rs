//! `DEVICES`: interfaces that are not plain Ethernet uplinks.

use crate::assert_size;

/// Value of `DEVICES`; the key is an interface index.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Device {
    /// The index of the bond or bridge that this is a port of, or 0. Native XDP runs on a bond's ports.
    pub bond: u32,
    /// [`NO_ETHERNET`] and [`HAS_UPPER_UPLINK`].
    pub flags: u32,
}

/// An L3 device: packets begin with the IP header.
pub const NO_ETHERNET: u32 = 1;
/// A VLAN or macvlan device above it is an uplink too.
pub const HAS_UPPER_UPLINK: u32 = 2;
/// No uplink, but a way for clients to the VIPs that this host holds. Other hosts may have no route to them.
pub const SIDE_DEVICE: u32 = 4;

assert_size!(Device: 8);

/// Value of `MIRROR`: interface indices, both 0 while nothing is mirrored.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mirror {
    /// The interface whose frames are copied.
    pub source: u32,
    /// The interface that sends the copies.
    pub target: u32,
}

assert_size!(Mirror: 8);
