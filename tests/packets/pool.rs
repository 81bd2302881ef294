//! Reuses loaded programs across tests: verification takes seconds, clearing the maps milliseconds.

use std::collections::BTreeSet;
use std::ffi::c_long;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::PathBuf;
use std::sync::Mutex;
use std::{io, thread};

use aya::maps::{MapData, MapType};
use kube_vip::config::Limits;
use kube_vip::dataplane::{Hook, Object};
use kube_vip_common::growth::CURRENT;

use super::kernel::{LIMITS, hook};

static IDLE: Mutex<Vec<Object>> = Mutex::new(Vec::new());

/// Loaded programs with empty maps.
pub(crate) struct Programs {
    object: Option<Object>,
    /// It is pinned or has other limits, and so is not reused.
    is_special: bool,
}

impl Programs {
    /// Programs with `pins` bypass the pool.
    pub(crate) fn get(pins: Option<&PathBuf>) -> Self {
        let idle = pins.is_none().then(|| IDLE.lock().expect("the pool").pop()).flatten();
        let load = || Object::load_for(hook(), &LIMITS, pins).expect("programs load (root needed)");
        Self { object: Some(idle.unwrap_or_else(load)), is_special: pins.is_some() }
    }

    pub(crate) fn with_limits(limits: &Limits) -> Self {
        let object = Object::load_for(hook(), limits, None).expect("programs load (root needed)");
        Self { object: Some(object), is_special: true }
    }
}

impl Deref for Programs {
    type Target = Object;

    fn deref(&self) -> &Object {
        self.object.as_ref().expect("there until it is dropped")
    }
}

impl DerefMut for Programs {
    fn deref_mut(&mut self) -> &mut Object {
        self.object.as_mut().expect("there until it is dropped")
    }
}

impl Drop for Programs {
    /// Returns the programs to the pool, unless the test took one of their maps.
    fn drop(&mut self) {
        let Some(mut object) = self.object.take() else { return };
        let maps = &mut object.maps;
        let is_whole = maps.clock.is_some() && maps.records.iter().all(Option::is_some);
        let (Some(events), Some(replication_maps)) = (&mut maps.events, &mut maps.travels) else {
            return;
        };
        if self.is_special || !is_whole || thread::panicking() {
            return;
        }
        for ring in replication_maps.changes.iter_mut().chain([events]) {
            while ring.next().is_some() {}
        }
        map_ids(&mut object).into_iter().for_each(empty);
        IDLE.lock().expect("the pool").push(object);
    }
}

/// The maps that the programs use.
fn map_ids(object: &mut Object) -> BTreeSet<u32> {
    let ingress = match hook() {
        Hook::Xdp => object.xdp().expect("program").info(),
        Hook::Tc => object.tc().expect("program").info(),
    };
    let egress = object.egress().expect("program").info();
    let of = |info: aya::programs::ProgramInfo| info.map_ids().expect("ids").unwrap_or_default();
    [ingress, egress].into_iter().flat_map(|info| of(info.expect("information"))).collect()
}

/// Commands (`enum bpf_cmd`, include/uapi/linux/bpf.h).
const LOOKUP_ELEM: c_long = 1;
const DELETE_ELEM: c_long = 3;
const GET_NEXT_KEY: c_long = 4;
const UPDATE_BATCH: c_long = 26;

/// aya has only typed access to maps.
fn empty(id: u32) {
    let map = MapData::from_id(id).expect("a map");
    let info = map.info().expect("information");
    let fd = u64::from(map.fd().as_fd().as_raw_fd().cast_unsigned());
    let (count, name) = (info.max_entries(), info.name_as_str().unwrap_or_default());
    match info.map_type().expect("a type") {
        MapType::RingBuf | MapType::ProgramArray => {}
        MapType::Array if name.contains(".rodata") => {}
        MapType::Array | MapType::PerCpuArray => {
            let processors = aya::util::nr_cpus().expect("a number");
            let size = (info.value_size() as usize).next_multiple_of(8) * processors.get() as usize;
            let (keys, zeros) = (Vec::from_iter(0..count), vec![0_u8; size * count as usize]);
            let [keys, zeros] = [keys.as_ptr() as u64, zeros.as_ptr() as u64];
            bpf(UPDATE_BATCH, [0, 0, keys, zeros, fd << 32 | u64::from(count)]).expect(name);
        }
        MapType::ArrayOfMaps if name.ends_with("_REF") => {
            let (key, mut table) = (CURRENT, 0_u32);
            bpf(LOOKUP_ELEM, [fd, &raw const key as u64, &raw mut table as u64, 0, 0]).expect(name);
            empty(table);
        }
        MapType::ArrayOfMaps => {
            // Ignore errors: most entries are already empty.
            (0..count.min(LIMITS.frontends))
                .for_each(|key| drop(bpf(DELETE_ELEM, [fd, &raw const key as u64, 0, 0, 0])));
        }
        _ => {
            let mut key = vec![0_u8; info.key_size() as usize];
            while bpf(GET_NEXT_KEY, [fd, 0, key.as_mut_ptr() as u64, 0, 0]).is_ok() {
                bpf(DELETE_ELEM, [fd, key.as_ptr() as u64, 0, 0, 0]).expect(name);
            }
        }
    }
}

/// `attr` is `union bpf_attr` in little-endian words.
fn bpf(command: c_long, mut attr: [u64; 5]) -> io::Result<()> {
    // SAFETY: the callers' pointers in `attr` lead to keys and values of the map's sizes, which outlive the call.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, attr.as_mut_ptr(), size_of_val(&attr)) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
