//! The records of connections that hosts tell each other of: what is translated here (`NAT4`, `NAT6`),
//! what is delivered here (`FLOWS4`, `FLOWS6`), and what is elsewhere (`STRAYS4`, `STRAYS6`).
//!
//! They are read and written beside the driver, which has no part in them.

mod flows;
mod ip_version;
mod nat;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use aya::maps::{Map, MapData, PerCpuArray, RingBuf};
use kube_vip_common::flow::{Tuple4, Tuple6};
use kube_vip_common::frontend::Protocol;
use kube_vip_common::stats::{Count, Reason};

use self::ip_version::{V4, V6, Version as _};
use super::affinity::Sessions;
use super::clock;
use super::sys::{self, SysError};
use crate::config::TransportAddr;
use crate::view::Mac;

const NAT: &str = "a map of translated flows";
const FLOWS: &str = "a map of flows";
const STRAYS: &str = "a map of strays";

/// What whoever speaks with other hosts needs.
pub struct Travels {
    /// The records.
    pub records: Records,
    /// Keys of translated flows that have changed: `NAT_CHANGES4`, `NAT_CHANGES6`.
    pub changes: [RingBuf<MapData>; 2],
    /// Who came to which backend.
    pub sessions: Sessions,
}

/// The maps.
pub struct Records {
    pub(crate) nat4: OwnedFd,
    pub(crate) flows4: OwnedFd,
    pub(crate) strays4: OwnedFd,
    pub(crate) ipv6: Arc<OfIpv6>,
    pub(crate) stats: OwnedFd,
}

/// The same of IPv6. They have no room before there is such a VIP: larger ones take their place then.
pub(crate) struct OfIpv6 {
    pub(crate) nat: OwnedFd,
    pub(crate) flows: OwnedFd,
    pub(crate) strays: OwnedFd,
}

impl OfIpv6 {
    /// Has whoever uses these go on with others.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub(crate) fn give_way(&self, others: &Self) -> Result<(), SysError> {
        sys::replace(&self.nat, others.nat.as_fd(), NAT)?;
        sys::replace(&self.flows, others.flows.as_fd(), FLOWS)?;
        sys::replace(&self.strays, others.strays.as_fd(), STRAYS)
    }
}

/// A connection, as its client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Flow {
    /// The client.
    pub client: SocketAddr,
    /// The VIP and the balanced port.
    pub vip: SocketAddr,
    /// IP protocol number.
    pub protocol: u8,
}

impl Flow {
    /// The frontend that it came to; nothing where no frontend has such a protocol.
    pub fn port(&self) -> Option<TransportAddr> {
        let protocol = match self.protocol {
            6 => Protocol::Tcp,
            17 => Protocol::Udp,
            132 => Protocol::Sctp,
            _ => return None,
        };
        Some((self.vip.ip(), self.vip.port(), protocol))
    }
}

/// A connection that a host has a record of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recorded {
    /// The connection.
    pub flow: Flow,
    /// Second of `CLOCK` in which it began; 0: not known.
    pub since: u32,
}

/// The next hop of a translated flow's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The interface they leave through.
    pub interface: u32,
    /// Where they go.
    pub there: Mac,
    /// Their source.
    pub own: Mac,
}

/// A translated flow, both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Translation {
    /// The connection.
    pub flow: Flow,
    /// The port of the VIP that it comes from at the backend.
    pub port: u16,
    /// The backend.
    pub server: SocketAddr,
    /// Index into `BACKENDS`.
    pub backend: u32,
    /// See [`kube_vip_common::nat`].
    pub state: u16,
    /// Second of `CLOCK` in which it was last used.
    pub seen: u32,
    /// To the client; nothing while that is unknown.
    pub to_client: Option<Link>,
    /// To the backend; nothing while that is unknown.
    pub to_server: Option<Link>,
}

/// A key of `NAT4` or `NAT6`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Key {
    /// Of `NAT4`.
    V4(Tuple4),
    /// Of `NAT6`.
    V6(Tuple6),
}

impl Key {
    /// The direction from one end to the other.
    pub fn of(from: SocketAddr, to: SocketAddr, protocol: u8) -> Self {
        match from {
            SocketAddr::V4(_) => Self::V4(V4::tuple(from, to, protocol)),
            SocketAddr::V6(_) => Self::V6(V6::tuple(from, to, protocol)),
        }
    }

    /// As the maps have it.
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::V4(tuple) => sys::bytes(tuple),
            Self::V6(tuple) => sys::bytes(tuple),
        }
    }

    /// Out of a record of `NAT_CHANGES4` or `NAT_CHANGES6`.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        if bytes.len() >= size_of::<Tuple6>() {
            sys::read(bytes).map(Self::V6)
        } else {
            sys::read(bytes).map(Self::V4)
        }
    }
}

/// What became of a connection that another host told of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Put {
    /// It is written.
    Written,
    /// Another record stays in its place.
    Kept,
}

impl Records {
    /// The second that `CLOCK` has, or will have.
    pub fn now() -> u32 {
        clock::seconds()
    }

    /// The translated flow that has a key, where it comes from the VIP itself. Those that come from
    /// this host's own address end with it.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn translation(&self, key: &Key) -> Result<Option<Translation>, SysError> {
        match key {
            Key::V4(tuple) => nat::get::<V4>(&self.nat4, tuple),
            Key::V6(tuple) => nat::get::<V6>(&self.ipv6.nat, tuple),
        }
    }

    /// All of them, some at a time, as long as they are wanted.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn translations(
        &self,
        mut each: impl FnMut(Vec<Translation>) -> bool,
    ) -> Result<(), SysError> {
        let mut wanted = true;
        nat::all::<V4>(&self.nat4, &mut wanted, &mut each)?;
        nat::all::<V6>(&self.ipv6.nat, &mut wanted, &mut each)
    }

    /// Writes a translated flow; where `keeps`, one of this host's own stays.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn put_translation(&self, to: &Translation, keeps: bool) -> Result<Put, SysError> {
        match to.server.ip() {
            IpAddr::V4(_) => nat::put::<V4>(&self.nat4, to, keeps),
            IpAddr::V6(_) => nat::put::<V6>(&self.ipv6.nat, to, keeps),
        }
    }

    /// Has replies of translated connections leave by the links that these clients are on; where a router is before
    /// one, those to all clients that were reached as it was. Returns how many connections had another link.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn lead_back(&self, ways: &BTreeMap<IpAddr, (Link, bool)>) -> Result<usize, SysError> {
        Ok(nat::lead_back::<V4>(&self.nat4, ways)? + nat::lead_back::<V6>(&self.ipv6.nat, ways)?)
    }

    /// The connections that are delivered here and have not ended.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn flows(&self, mut each: impl FnMut(Recorded)) -> Result<(), SysError> {
        flows::live::<V4>(&self.flows4, &mut each)?;
        flows::live::<V6>(&self.ipv6.flows, &mut each)
    }

    /// The backend of a connection that is delivered here, and when it began.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn delivery(&self, key: &Key) -> Result<Option<(Flow, SocketAddr, u32)>, SysError> {
        match key {
            Key::V4(tuple) => flows::get::<V4>(&self.flows4, tuple),
            Key::V6(tuple) => flows::get::<V6>(&self.ipv6.flows, tuple),
        }
    }

    /// Who came to which backend, and when: by connections that are delivered here, or else by those translated here.
    /// Of some it is not known when; 0 stands for that.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn visits(
        &self,
        delivered: bool,
        mut each: impl FnMut(&Flow, SocketAddr, u32),
    ) -> Result<(), SysError> {
        match delivered {
            true => {
                flows::all::<V4>(&self.flows4, &mut each)?;
                flows::all::<V6>(&self.ipv6.flows, &mut each)
            }
            false => self.translations(|some| {
                some.iter().for_each(|it| each(&it.flow, it.server, it.seen));
                true
            }),
        }
    }

    /// Writes connections that the host with that index into `NODES` has. Clients use their ports again: a
    /// record here of an older connection goes. Returns the newer ones that are known here instead: the
    /// other host's are over.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn put_strays(&self, told: &[Recorded], node: u32) -> Result<Vec<Recorded>, SysError> {
        let of = |v4| told.iter().filter(move |it| it.flow.vip.is_ipv4() == v4);
        let mut newer = flows::put_strays::<V4>(&self.flows4, &self.strays4, of(true), node)?;
        newer.extend(flows::put_strays::<V6>(
            &self.ipv6.flows,
            &self.ipv6.strays,
            of(false),
            node,
        )?);
        Ok(newer)
    }

    /// As [`put_strays`](Self::put_strays), for a connection that cannot be verified: it displaces no
    /// record.
    ///
    /// # Errors
    ///
    /// The kernel's answer.
    pub fn offer_stray(
        &self,
        told: &Recorded,
        node: u32,
    ) -> Result<(Put, Option<Recorded>), SysError> {
        match told.flow.vip.ip() {
            IpAddr::V4(_) => flows::offer_stray::<V4>(&self.flows4, &self.strays4, told, node),
            IpAddr::V6(_) => {
                flows::offer_stray::<V6>(&self.ipv6.flows, &self.ipv6.strays, told, node)
            }
        }
    }

    /// How many changes there was no room to tell of.
    pub fn untold(&self) -> u64 {
        let count = || {
            let data = MapData::from_fd(self.stats.try_clone().ok()?).ok()?;
            let stats: PerCpuArray<_, Count> = Map::PerCpuArray(data).try_into().ok()?;
            let values = stats.get(&(Reason::NatUntold as u32), 0).ok()?;
            Some(values.iter().map(|count| count.packets).sum())
        };
        count().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_told_apart_by_their_length() {
        let bytes = |words: usize| vec![7; words * 8];
        assert!(matches!(Key::read(&bytes(2)), Some(Key::V4(_))));
        assert!(matches!(Key::read(&bytes(5)), Some(Key::V6(_))));
        assert_eq!(Key::read(&bytes(1)), None);
    }
}
