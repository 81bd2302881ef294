//! `BACKENDS`: backend addresses and ports by backend id.

use crate::address::Address;
use crate::assert_size;

/// Value of `BACKENDS`. An id is not reused while any table refers to it.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backend {
    pub address: Address,
    /// Host byte order.
    pub port: u16,
    /// Any of [`IN_USE`] and [`DOWN`].
    pub flags: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// Always 0.
    pub pad: [u8; 3],
}

/// Reserved backend id for flows that are redirected to the closed port.
pub const NO_BACKEND: u32 = 0;

/// Flag of [`Backend`]: the id is allocated.
pub const IN_USE: u16 = 1;

/// Flag of [`Backend`]: it fails this host's health checks and is in no table. UDP flows move to another backend; TCP
/// connections stay.
pub const DOWN: u16 = 1 << 2;

assert_size!(Backend: 24);
