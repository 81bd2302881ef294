//! Finds the backend of a flow record. One that netfilter translates has only the backend's id.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};

use kube_vip_common::backend::{Backend, IN_USE};
use kube_vip_common::flow::UNTRANSLATED;
use kube_vip_common::label;

use super::ip_version::Version;
use crate::drivers::dataplane::ebpf::sys;

/// Reads each entry of `BACKENDS` once, so it is good for one pass over a flow table.
pub(crate) struct Servers<'a> {
    map: BorrowedFd<'a>,
    known: RefCell<BTreeMap<u32, Option<Backend>>>,
}

impl<'a> Servers<'a> {
    pub(crate) fn new(backends: &'a impl AsFd) -> Self {
        Self { map: backends.as_fd(), known: RefCell::default() }
    }

    /// The backend and timestamp of a flow record; `None` if the backend cannot be determined any more.
    ///
    /// Most records hold the backend's address. If netfilter does the DNAT instead of the programs ([`UNTRANSLATED`]),
    /// the record holds only the backend's id, which is looked up in `BACKENDS`.
    pub(crate) fn of<V: Version>(&self, endpoint: &V::Endpoint) -> Option<(SocketAddr, u32)> {
        let stamp = V::stamp(endpoint);
        let flags = V::flags(endpoint);
        if flags & UNTRANSLATED == 0 {
            return Some((V::address(endpoint), stamp));
        }

        let backend = self.backend(V::backend_id(endpoint))?;
        // The id may have been reused for another backend. To detect that, the record's flags repeat some bits of the
        // original backend's label, which is a hash of its address.
        let is_same_backend = backend.flags & IN_USE != 0
            && label::matches_flags(label::of(&backend.address, backend.port), flags);
        is_same_backend.then(|| (SocketAddr::new(backend.address.to_ip(), backend.port), stamp))
    }

    fn backend(&self, id: u32) -> Option<Backend> {
        let read = || sys::lookup(self.map, "BACKENDS", &id).ok().flatten();
        *self.known.borrow_mut().entry(id).or_insert_with(read)
    }
}
