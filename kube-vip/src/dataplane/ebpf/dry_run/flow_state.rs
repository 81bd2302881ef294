//! What programs remember of connections, as far as a packet can meet it: copies in the dry run's own maps.
//!
//! At first these are the records of the packet's own flow. Whatever the program writes besides, because
//! it has found the place free, is looked up in the live maps too; if it is taken there, the record is
//! copied and the program runs once more.

use std::collections::HashSet;
use std::path::Path;

use aya::Ebpf;

use super::DryRunError;
use super::record::Record;
use crate::dataplane::ebpf::maps::owned_fd;
use crate::dataplane::ebpf::records::{Flow, Key};
use crate::dataplane::ebpf::sys::{Bytes, SysError};

/// Maps by what their keys are: a record in one of them may be in the way of another one in the next.
pub(super) const MAPS: [&[&str]; 3] = [
    &["FLOWS4", "REVERSE4", "HALF4", "NAT4", "STRAYS4"],
    &["FLOWS6", "REVERSE6", "HALF6", "NAT6", "STRAYS6"],
    &["RATES"],
];

/// Records that the dry run has room for: more than a packet can meet.
pub(super) const MOST: u32 = 256;

/// The number of the next try to find a port.
const NAT_PORTS: &str = "NAT_PORTS";

/// A live map, and the one that stands for it.
struct Pair {
    name: &'static str,
    live: Bytes,
    own: Bytes,
}

impl Pair {
    fn of(name: &'static str, place: &Path, programs: &Ebpf) -> Result<Self, DryRunError> {
        let live = Bytes::pinned(&place.join(name), name)?;
        Ok(Self { name, live, own: Bytes::of(owned_fd(programs, name)?, name)? })
    }

    fn copy(&self, key: &[u8]) -> Result<Option<Vec<u8>>, SysError> {
        let value = self.live.get(key)?;
        value.iter().try_for_each(|value| self.own.write(key, value))?;
        Ok(value)
    }

    /// The keys that the program finds.
    fn keys(&self) -> Result<Vec<Vec<u8>>, SysError> {
        let (mut all, length) = (Vec::new(), self.own.info.key_size as usize);
        self.own.read(|keys, _| {
            all.extend(keys.chunks(length).map(<[u8]>::to_vec));
            Ok(())
        })?;
        Ok(all)
    }
}

/// All of it that concerns an IP version.
pub(super) struct Memory {
    /// Those by tuples, and those by clients.
    maps: [Vec<Pair>; 2],
    ports: Pair,
    /// Keys that have been looked up in the live maps.
    asked: [HashSet<Vec<u8>>; 2],
}

impl Memory {
    /// Of the program with these maps, and the live one whose maps are pinned there.
    pub(super) fn of(place: &Path, programs: &Ebpf, ipv6: bool) -> Result<Self, DryRunError> {
        let pairs = |names: &[&'static str]| {
            names.iter().map(|&name| Pair::of(name, place, programs)).collect::<Result<_, _>>()
        };
        let [v4, v6, clients] = MAPS;
        let maps = [pairs(if ipv6 { v6 } else { v4 })?, pairs(clients)?];
        let ports = Pair::of(NAT_PORTS, place, programs)?;
        Ok(Self { maps, ports, asked: Default::default() })
    }

    /// Forgets everything but what the live maps have of that flow.
    pub(super) fn begin(&mut self, flow: &Flow) -> Result<(), SysError> {
        let key = Key::of(flow.client, flow.vip, flow.protocol);
        let mut keys = vec![key];
        for pair in &self.maps[0] {
            let value = pair.live.get(key.bytes())?;
            let to = value.and_then(|value| Record::read(flow, pair.name, &value));
            // The packets that answer have a record too.
            keys.extend(to.map(|to| Key::of(to.server, to.client, flow.protocol)));
        }
        self.asked = Default::default();
        self.asked[0].extend(keys.iter().map(|key| key.bytes().to_vec()));
        self.copy()
    }

    /// Whether the program has written where the live one could not. It is to run once more then.
    pub(super) fn has_missed(&mut self) -> Result<bool, SysError> {
        let mut missed = false;
        for (maps, asked) in self.maps.iter().zip(&mut self.asked) {
            for written in maps {
                for key in written.keys()? {
                    if asked.contains(&key) {
                        continue;
                    }
                    for pair in maps {
                        missed |= pair.live.get(&key)?.is_some();
                    }
                    asked.insert(key);
                }
            }
        }
        if missed {
            self.copy()?;
        }
        Ok(missed)
    }

    /// Makes the program's maps what the live ones are at the keys asked for, and empty otherwise.
    fn copy(&self) -> Result<(), SysError> {
        for (maps, asked) in self.maps.iter().zip(&self.asked) {
            for pair in maps {
                pair.keys()?.iter().try_for_each(|key| pair.own.remove(key))?;
                asked.iter().try_for_each(|key| pair.copy(key).map(drop))?;
            }
        }
        self.ports.copy(&0_u32.to_ne_bytes()).map(drop)
    }
}
