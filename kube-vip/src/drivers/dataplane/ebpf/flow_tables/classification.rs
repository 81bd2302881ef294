//! Classifies the records of local flows and of NAT flows by their worth, for the [sweep](super::sweep).

use std::marker::PhantomData;

use kube_vip_common::flow::{self, LASTING};
use kube_vip_common::nat::{self, idle};

use super::eviction::Class;
use super::idle::has_timed_out;
use super::sweep::{Classification, ClassifiedTable};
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
        let now = tables.sweeper.now()?;
        let udp_idle = tables.sweeper.udp_idle()?;
        Ok(Self { tables, now, udp_idle, version: PhantomData })
    }

    /// Removes orphaned reply records, whose flow has ended or moved, and returns the number of reply records that
    /// remain. The search is slow, so it is skipped unless there are clearly more reply records than `flow_count`.
    pub(super) fn sweep_replies(&self, flow_count: u32) -> Result<u32, SysError> {
        let replies = self.tables.replies::<V>();
        let reply_count = replies.current().count()?;
        let tolerated_orphans = flow_count / FLOWS_PER_ORPHAN;
        if reply_count <= flow_count + tolerated_orphans {
            return Ok(reply_count);
        }

        // A record stays if the lookup of its flow fails.
        replies.remove_if(|key, record| matches!(self.has_flow(key, record), Ok(false)))?;
        replies.current().count()
    }

    /// Whether a reply record still belongs to a flow, either half-open or established. A key is a 5-tuple, and a
    /// record (`V::Endpoint`) holds the address to which the packets are rewritten.
    fn has_flow(
        &self,
        key_of_reply: &V::Tuple,
        reply_record: &V::Endpoint,
    ) -> Result<bool, SysError> {
        // A flow moves from the half-open table to the established one when its handshake completes. Looking in this
        // order cannot miss it.
        if self.tables.half_open::<V>().lookup::<_, V::Endpoint>(key_of_reply)?.is_some() {
            return Ok(true);
        }

        let key_of_flow = flow_key::<V>(key_of_reply, reply_record);
        let established = self.tables.established::<V>();
        let Some(flow_record) = established.lookup::<_, V::Endpoint>(&key_of_flow)? else {
            return Ok(false);
        };
        // The client may have reused its port for a flow to another backend, which has another reply record.
        Ok(reply_key::<V>(&key_of_flow, &flow_record) == *key_of_reply)
    }

    /// Finds the key and record for the other direction of a half-open flow. A record does not say which direction it
    /// is for, so both possibilities are tried.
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
        let last_used = V::stamp(record);
        ip_version::flow::<V>(key).is_udp() && !self.is_idle(last_used)
    }

    /// Looks up the record for a flow's reply direction. Returns `None` if there is none, or if it now belongs to
    /// another flow with the same reply tuple.
    fn reply_record(
        &self,
        key: &V::Tuple,
        endpoint: &V::Endpoint,
    ) -> Result<Option<V::Endpoint>, SysError> {
        let reply = reply_key::<V>(key, endpoint);
        let reply_record = self.tables.replies::<V>().lookup(&reply)?;
        Ok(reply_record.filter(|reply_record| flow_key::<V>(&reply, reply_record) == *key))
    }

    /// Classifies a UDP flow whose client has been silent for longer than the idle timeout. Replies alone keep a
    /// session alive too, so the time of the last reply decides, if it is known.
    fn classify_udp_with_idle_client(
        &self,
        key: &V::Tuple,
        flow_record: &V::Endpoint,
    ) -> Classification {
        // For UDP, a record's stamp is the time of its last packet.
        let last_used = match self.reply_record(key, flow_record) {
            Ok(Some(reply_record)) => V::stamp(&reply_record),
            _ => V::stamp(flow_record),
        };

        let class = if self.is_idle(last_used) { Class::Expired } else { Class::UdpSession };
        Classification { flow: ip_version::flow::<V>(key), class, last_used }
    }

    fn is_idle(&self, last_used: u32) -> bool {
        self.now.saturating_sub(last_used) > self.udp_idle
    }
}

impl<V: Version> ClassifiedTable for LocalFlows<'_, V> {
    type Key = V::Tuple;
    type Value = V::Endpoint;

    fn flow_table(&self) -> &FlowTable {
        self.tables.established::<V>()
    }

    /// Classifies a flow to a local backend by its state and, for UDP, by its last use in either direction. The class
    /// decides how early the record is removed from a full table.
    fn classify(&self, key: &V::Tuple, endpoint: &V::Endpoint) -> Classification {
        const BOTH_FINS: u16 = flow::CLIENT_DONE | flow::BACKEND_DONE;

        let flow = ip_version::flow::<V>(key);
        let flags = V::flags(endpoint);
        // For UDP and for closed connections, a record's stamp is the time of its last packet.
        let last_used = V::stamp(endpoint);

        let class = if flow::is_over(flags) {
            let has_both_fins = flags & BOTH_FINS == BOTH_FINS;
            class_of_ended_connection(has_both_fins, self.now.saturating_sub(last_used))
        } else if has_timed_out(flags) {
            Class::Expired
        } else if !flow.is_udp() {
            Class::Connection
        } else if self.is_idle(last_used) {
            return self.classify_udp_with_idle_client(key, endpoint);
        } else if flags & LASTING != 0 {
            // The client has kept sending, so this is more than a request and its answer.
            Class::UdpSession
        } else {
            Class::UdpExchange
        };
        Classification { flow, class, last_used }
    }

    /// Removes a flow's record, and its reply record unless that now belongs to another flow.
    fn remove(&self, key: &V::Tuple, endpoint: &V::Endpoint) -> Result<(), SysError> {
        self.flow_table().remove(key)?;
        if self.reply_record(key, endpoint)?.is_some() {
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
        Ok(Self { table: tables.nat::<V>(), now: tables.sweeper.now()?, version: PhantomData })
    }
}

impl<V: Version> ClassifiedTable for NatFlows<'_, V> {
    type Key = V::Tuple;
    type Value = V::Nat;

    fn flow_table(&self) -> &FlowTable {
        self.table
    }

    /// Classifies one direction of a NAT flow by its state and idle time. The class decides how early the record is
    /// removed from a full table.
    fn classify(&self, key: &V::Tuple, value: &V::Nat) -> Classification {
        let direction = V::direction(value);
        let last_used = direction.seen.min(self.now);

        let mut flow = ip_version::flow::<V>(key);
        // A reply's key has the translated addresses. Its value has those that the client sees.
        if direction.flags & nat::REPLY != 0 {
            flow = Flow { client: direction.destination, vip: direction.source, ..flow };
        }

        let class = class_of_nat_flow(&flow, direction.state, last_used, self.now);
        Classification { flow, class, last_used }
    }

    fn remove(&self, key: &V::Tuple, _: &V::Nat) -> Result<(), SysError> {
        self.table.remove(key)
    }
}

/// Classifies a NAT flow by the flags in `state` and by its idle time, which decides how early it is removed from a
/// full table. Times are in seconds, and `last_used` must not be after `now`.
fn class_of_nat_flow(flow: &Flow, state: u16, last_used: u32, now: u32) -> Class {
    const BOTH_FINS: u16 = nat::CLIENT_DONE | nat::BACKEND_DONE;

    let idle_seconds = now - last_used;
    if nat::has_ended(state) {
        let has_both_fins = state & BOTH_FINS == BOTH_FINS;
        return class_of_ended_connection(has_both_fins, idle_seconds);
    }

    let is_established = state & nat::ESTABLISHED != 0;
    let is_connection = !flow.is_udp();

    // An idle connection counts as open for as long as it would with kube-proxy.
    if is_established && is_connection && idle_seconds <= CONNTRACK_TIMEOUT {
        Class::Connection
    } else if nat::is_idle(last_used, now, state, is_connection) {
        // The flow seems to have timed out, but this may be a copy from another host, whose timestamp lags. As `Closed`
        // instead of `Expired`, it is removed only if room is needed.
        Class::Closed
    } else if is_established {
        // This must be UDP: the first two branches have taken every established connection.
        Class::UdpSession
    } else if flow.is_udp() && state & nat::REPLIED != 0 {
        // The backend has answered, but the client has not sent again.
        Class::UdpExchange
    } else {
        // The flow awaits its first answer, or the end of its handshake.
        Class::Opening
    }
}

/// Classifies a TCP connection that ended `age` seconds ago, with a FIN from each side or else with a reset. A reset
/// may have been forged, so that record is kept as long as an established connection's.
fn class_of_ended_connection(has_both_fins: bool, age: u32) -> Class {
    let retention = if has_both_fins { idle::CLOSED } else { idle::ESTABLISHED };
    if age > retention {
        Class::Expired
    } else if has_both_fins {
        Class::Closed
    } else {
        Class::Reset
    }
}
