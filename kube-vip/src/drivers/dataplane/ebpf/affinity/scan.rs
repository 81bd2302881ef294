//! Reads affinity sessions from the flow tables.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::{Session, Sessions};
use crate::config::{Protocol, TransportAddr};
use crate::drivers::dataplane::ebpf::clock;
use crate::drivers::dataplane::ebpf::records::{Flow, Key, Records};
use crate::drivers::dataplane::ebpf::sys::SysError;

/// The flows from which sessions are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FlowKind {
    /// Flows to backends on this host.
    Local,
    /// Flows with a NAT record.
    Nat,
}

impl Sessions {
    /// Refreshes the affinity sessions: scans the eBPF flow maps for each client's latest backend, and expires old
    /// sessions. Does nothing until the flow maps have been set.
    pub fn look(&self) -> Result<(), SysError> {
        let Self(shared) = self;
        let Some(flow_maps) = shared.flow_maps.get() else { return Ok(()) };
        let ports = self.ports();

        self.scan_flows(flow_maps, &ports, FlowKind::Local)?;
        self.scan_flows(flow_maps, &ports, FlowKind::Nat)?;
        self.scan_half_open_udp(flow_maps, ports)?;
        self.expire();
        Ok(())
    }

    /// Records the backend of each flow as its client's affinity session. Reads only the flows of one `kind` to the
    /// frontends in `ports`. A known client's flow is ignored if its backend accepts no connections, or if it would
    /// move the client away from one that does.
    fn scan_flows(
        &self,
        flow_maps: &Records,
        ports: &BTreeSet<TransportAddr>,
        kind: FlowKind,
    ) -> Result<(), SysError> {
        let mut sessions = read_sessions(flow_maps, ports, kind)?;
        self.0.session_table.lock().remove_superseded(&mut sessions);

        // Store the sessions. Only those with a local backend are sent to the peers, which get the NAT flows anyway.
        let has_local_backends = kind == FlowKind::Local;
        self.note(sessions, has_local_backends);
        Ok(())
    }

    /// Records the affinity sessions of half-open UDP flows, whose client has usually sent only one datagram.
    ///
    /// Some clients, such as DNS resolvers, take a new port for each request. All their flows stay half-open, so their
    /// sessions would otherwise never be recorded.
    fn scan_half_open_udp(
        &self,
        flow_maps: &Records,
        mut ports: BTreeSet<TransportAddr>,
    ) -> Result<(), SysError> {
        ports.retain(|(.., protocol)| *protocol == Protocol::Udp);
        if ports.is_empty() {
            return Ok(());
        }

        let mut sessions = Vec::new();
        flow_maps.for_each_half_open_flow(|flow, server, timestamp| {
            if let Some(session) = session_of_flow(flow, server, timestamp)
                && ports.contains(&session.port)
            {
                sessions.push(session);
            }
        })?;

        // The source of a single datagram may be forged, so only a limited number of new clients is admitted.
        self.0.session_table.lock().limit_half_open_sessions(&mut sessions, clock::seconds());

        // Store the sessions, and queue them for the peers, because half-open flows lead to backends on this host.
        let has_local_backends = true;
        self.note(sessions, has_local_backends);
        Ok(())
    }

    /// Stores the affinity session of the flow `key`, which leads to a backend on this host. Returns false if no
    /// frontend uses session affinity, or if there is no such flow.
    pub fn follow_up(&self, key: &Key) -> bool {
        let Some(flow_maps) = self.0.flow_maps.get() else { return false };
        let is_affinity_unused = self.are_unused();
        if is_affinity_unused {
            return false;
        }

        let flow_to_local_backend = flow_maps.delivery(key);
        let Ok(Some((flow, server, started_at))) = flow_to_local_backend else { return false };
        let Some(session) = session_of_flow(&flow, server, started_at) else { return false };

        // Store the session.
        let has_local_backend = true;
        self.note([session], has_local_backend);
        true
    }
}

/// Reads the flows of one `kind` from the eBPF maps, and returns an affinity session (a client and its backend) for
/// each flow to one of the frontends in `ports`.
fn read_sessions(
    flow_maps: &Records,
    ports: &BTreeSet<TransportAddr>,
    kind: FlowKind,
) -> Result<Vec<Session>, SysError> {
    let mut sessions = Vec::new();
    let to_local_backends = kind == FlowKind::Local;

    // Iterate over the flows to local backends, or else over the NAT flows.
    flow_maps.visits(to_local_backends, |flow, server, timestamp| {
        if let Some(session) = session_of_flow(flow, server, timestamp)
            && ports.contains(&session.port)
        {
            sessions.push(session);
        }
    })?;
    Ok(sessions)
}

/// Builds the affinity session for a flow to `server`. Returns `None` unless the flow is TCP, UDP or SCTP.
///
/// `started_at` is the record's timestamp in seconds since boot. For a NAT flow, an established UDP flow or a closed
/// connection, that is the time of its last packet instead of its start.
fn session_of_flow(flow: &Flow, server: SocketAddr, started_at: u32) -> Option<Session> {
    // Treat a flow without a start time as current.
    let seen = if started_at == 0 { clock::seconds() } else { started_at };
    let frontend = flow.port()?;
    Some(Session { port: frontend, client: flow.client.ip(), server, seen })
}
