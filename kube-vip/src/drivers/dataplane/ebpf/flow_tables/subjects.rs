//! What the records of local flows and of NAT flows are worth to the [census](super::census).

use std::marker::PhantomData;

use kube_vip_common::flow::{self, LASTING};
use kube_vip_common::nat::{self, idle};

use super::census::{Assessment, Subject};
use super::eviction::Class;
use super::idle::has_timed_out;
use super::{FlowTable, FlowTables};
use crate::drivers::dataplane::ebpf::records::Flow;
use crate::drivers::dataplane::ebpf::records::ip_version::{self, Version, flow_key, reply_key};
use crate::drivers::dataplane::ebpf::sys::SysError;

/// Reply records without a flow are looked for once there is one for this many flows.
const FLOWS_PER_ORPHAN: u32 = 16;

/// Seconds for which kube-proxy lets conntrack keep an idle TCP connection.
const CONNTRACK_TIMEOUT: u32 = 24 * 60 * 60;

/// The flows to local backends, with their reply records.
pub(super) struct LocalFlows<'a, V> {
    tables: &'a FlowTables,
    now: u32,
    udp_idle: u32,
    version: PhantomData<V>,
}

impl<'a, V: Version> LocalFlows<'a, V> {
    pub(super) fn new(tables: &'a FlowTables) -> Result<Self, SysError> {
        let now = tables.census.now()?;
        let udp_idle = tables.census.udp_idle()?;
        Ok(Self { tables, now, udp_idle, version: PhantomData })
    }

    /// Removes the reply records whose flow has ended or moved, and returns the number that remain.
    pub(super) fn sweep_replies(&self, flows: u32) -> Result<u32, SysError> {
        let replies = self.tables.replies::<V>();
        let count = replies.current().count()?;
        if count <= flows + flows / FLOWS_PER_ORPHAN {
            return Ok(count);
        }

        replies.remove_if(|key, origin| matches!(self.has_flow(key, origin), Ok(false)))?;
        replies.current().count()
    }

    fn has_flow(&self, reply: &V::Tuple, origin: &V::Endpoint) -> Result<bool, SysError> {
        // In this order, a flow that is being confirmed is found in one of the tables.
        if self.tables.half_open::<V>().lookup::<_, V::Endpoint>(reply)?.is_some() {
            return Ok(true);
        }

        let key = flow_key::<V>(reply, origin);
        let endpoint = self.table().lookup(&key)?;
        Ok(endpoint.is_some_and(|endpoint| reply_key::<V>(&key, &endpoint) == *reply))
    }

    /// The record for the other direction of a half-open flow. A record does not say which direction it is for.
    pub(super) fn opposite_half(
        &self,
        key: &V::Tuple,
        record: &V::Endpoint,
    ) -> Option<(V::Tuple, V::Endpoint)> {
        for opposite in [reply_key::<V>(key, record), flow_key::<V>(key, record)] {
            if let Ok(Some(record)) = self.tables.half_open::<V>().lookup(&opposite) {
                return Some((opposite, record));
            }
        }
        None
    }

    /// Whether the record is that of a UDP flow within its idle timeout.
    pub(super) fn is_live_udp(&self, key: &V::Tuple, record: &V::Endpoint) -> bool {
        let (_, last_used) = V::server(record);
        ip_version::flow::<V>(key).is_udp() && !self.is_idle(last_used)
    }

    /// A flow's reply record, unless another flow has taken its key.
    fn reply(
        &self,
        key: &V::Tuple,
        endpoint: &V::Endpoint,
    ) -> Result<Option<V::Endpoint>, SysError> {
        let reply = reply_key::<V>(key, endpoint);
        let origin = self.tables.replies::<V>().lookup(&reply)?;
        Ok(origin.filter(|origin| flow_key::<V>(&reply, origin) == *key))
    }

    fn is_idle(&self, last_used: u32) -> bool {
        self.now.saturating_sub(last_used) > self.udp_idle
    }
}

impl<V: Version> Subject for LocalFlows<'_, V> {
    type Key = V::Tuple;
    type Value = V::Endpoint;

    fn table(&self) -> &FlowTable {
        self.tables.established::<V>()
    }

    /// Classifies a flow by its state and, for UDP, by its last use in either direction.
    fn assess(&self, key: &V::Tuple, endpoint: &V::Endpoint) -> Assessment {
        const FINS: u16 = flow::CLIENT_DONE | flow::BACKEND_DONE;
        let flow = ip_version::flow::<V>(key);
        let flags = V::flags(endpoint);
        let (_, mut last_used) = V::server(endpoint);

        let class = if flow::is_over(flags) {
            ended(flags & FINS == FINS, self.now.saturating_sub(last_used))
        } else if has_timed_out(flags) {
            Class::Expired
        } else if !flow.is_udp() {
            Class::Connection
        } else if self.is_idle(last_used) {
            // Replies alone keep a session alive too.
            if let Ok(Some(origin)) = self.reply(key, endpoint) {
                let (_, last_reply) = V::server(&origin);
                last_used = last_reply;
            }
            if self.is_idle(last_used) { Class::Expired } else { Class::Session }
        } else if flags & LASTING != 0 {
            Class::Session
        } else {
            Class::Brief
        };
        Assessment { flow, class, last_used }
    }

    fn remove(&self, key: &V::Tuple, endpoint: &V::Endpoint) -> Result<(), SysError> {
        self.table().remove(key)?;
        if self.reply(key, endpoint)?.is_some() {
            self.tables.replies::<V>().remove(&reply_key::<V>(key, endpoint))?;
        }
        Ok(())
    }
}

/// NAT flows. The records of both directions have the flow's state, so each is assessed alone.
pub(super) struct NatFlows<'a, V> {
    table: &'a FlowTable,
    now: u32,
    version: PhantomData<V>,
}

impl<'a, V: Version> NatFlows<'a, V> {
    pub(super) fn new(tables: &'a FlowTables) -> Result<Self, SysError> {
        Ok(Self { table: tables.nat::<V>(), now: tables.census.now()?, version: PhantomData })
    }
}

impl<V: Version> Subject for NatFlows<'_, V> {
    type Key = V::Tuple;
    type Value = V::Nat;

    fn table(&self) -> &FlowTable {
        self.table
    }

    /// Classifies one direction of a NAT flow by its state and idle time.
    fn assess(&self, key: &V::Tuple, value: &V::Nat) -> Assessment {
        const FINS: u16 = nat::CLIENT_DONE | nat::BACKEND_DONE;
        let direction = V::direction(value);
        let state = direction.state;
        let last_used = direction.seen.min(self.now);

        let mut flow = ip_version::flow::<V>(key);
        // A reply's key has the translated addresses. Its value has those that the client sees.
        if direction.flags & nat::REPLY != 0 {
            flow = Flow { client: direction.destination, vip: direction.source, ..flow };
        }

        let idle_seconds = self.now - last_used;
        let is_established = state & nat::ESTABLISHED != 0;
        let is_connection = !flow.is_udp();
        let class = if nat::has_ended(state) {
            ended(state & FINS == FINS, idle_seconds)
        } else if is_established && is_connection && idle_seconds <= CONNTRACK_TIMEOUT {
            Class::Connection
        } else if nat::is_idle(last_used, self.now, state, is_connection) {
            // Not expired, because a replica's timestamp lags behind the owner's.
            Class::Closed
        } else if is_established {
            Class::Session
        } else if flow.is_udp() && state & nat::REPLIED != 0 {
            Class::Brief
        } else {
            Class::Opening
        };
        Assessment { flow, class, last_used }
    }

    fn remove(&self, key: &V::Tuple, _: &V::Nat) -> Result<(), SysError> {
        self.table.remove(key)
    }
}

/// The class of a connection that ended `age` seconds ago.
fn ended(has_both_fins: bool, age: u32) -> Class {
    let retention = if has_both_fins { idle::CLOSED } else { idle::ESTABLISHED };
    if age > retention {
        Class::Expired
    } else if has_both_fins {
        Class::Closed
    } else {
        Class::Reset
    }
}
