//! The tasks that run beside the main loop.

use std::net::IpAddr;
use std::sync::Arc;

use tokio::signal::unix::Signal;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

use super::drivers::Drivers;
use super::state::Agent;
use super::upgrade::Upgrade;
use super::{affinity, diagnose, host_requests, nat_next_hops, requests};
use crate::drivers::dataplane::Driver;
use crate::linux::memory;
use crate::sources::ebpf_events;
use crate::status::history::conflicts::Claim;
use crate::status::{AgentSocket, HttpQuery};

/// Queue length for eBPF events.
pub(super) const EVENT_QUEUE_LEN: usize = 64;

/// Background tasks, stopped before the handover at shutdown.
pub(super) struct Tasks {
    pub(super) set: JoinSet<()>,
    claims: mpsc::Sender<Claim>,
    /// Clients of NAT flows whose packets arrive from a new MAC address.
    moved: mpsc::Sender<IpAddr>,
    /// Signalled when a backend's refusal was withheld.
    refused: Arc<Notify>,
}

impl Tasks {
    /// Spawns a task that reads the events of newly loaded eBPF programs, and passes each to its channel.
    ///
    /// `claims` gets other hosts' announcements of a VIP, and `moved` the clients with a new MAC address. `refused` is
    /// signalled when the programs have withheld a backend's refusal of a connection.
    pub(super) fn spawn_event_listener(&mut self, dataplane: &mut Driver) {
        if let Some(buffer) = dataplane.events() {
            self.set.spawn(ebpf_events::dispatch(
                buffer,
                self.claims.clone(),
                self.moved.clone(),
                Arc::clone(&self.refused),
            ));
        }
    }
}

impl Agent {
    /// Spawns the background tasks that read the eBPF programs' events, keep the next hops of NAT replies current,
    /// replicate session affinity, and free the memory that only startup needed. Each announcement of a VIP by another
    /// host is sent to `claims`.
    pub(super) async fn spawn_tasks(&self, claims: mpsc::Sender<Claim>) -> Tasks {
        let mut state = self.state.lock().await;

        // The event listener reports the clients whose packets arrive from a new MAC address.
        let (moved, moved_clients) = mpsc::channel(EVENT_QUEUE_LEN);
        // It also wakes the connection monitor when a backend has refused a connection.
        let refused = state.connections.refusal_signal();
        let mut tasks = Tasks { set: JoinSet::new(), claims, moved, refused };

        let Drivers { dataplane, peers, .. } = &mut state.drivers;
        tasks.spawn_event_listener(dataplane);
        if let Some(flow_maps) = dataplane.records() {
            let links = self.sources.links.clone();
            tasks.set.spawn(nat_next_hops::verify_moved_clients(flow_maps, links, moved_clients));
        }

        let peers = peers.as_ref().map(Arc::downgrade);
        tasks.set.spawn(affinity::replicate_sessions(self.sessions.clone(), peers));
        tasks.set.spawn(memory::release_startup_pages());
        tasks
    }

    /// The task that answers the control socket, the HTTP endpoints and the `dump` signal.
    pub(super) fn serve_requests(
        &mut self,
        socket: AgentSocket,
        queries: mpsc::Receiver<HttpQuery>,
        dump: Signal,
        upgrades: Option<mpsc::Sender<Upgrade>>,
    ) -> impl Future<Output = ()> + use<> {
        let reader = self.snapshot.reader(&self.state);
        let heartbeat = self.heartbeat.subscribe();

        // This client submits admin commands to the Raft quorum, if there is one.
        let admin_client = self.election.member().map(|member| member.orders());

        async move {
            tokio::join!(
                socket.serve_with_handlers(
                    // Ordinary requests, such as the status.
                    |request| requests::reply(&reader, &heartbeat, admin_client.as_ref(), request),
                    // `kube-vip doctor NAME`.
                    |name| diagnose::steps(reader.clone(), name),
                    // Requests for the agent's conditions.
                    |scope| diagnose::conditions(reader.clone(), scope),
                    // Commands for this host.
                    |command, responder| {
                        host_requests::reply(reader.clone(), upgrades.clone(), command, responder)
                    },
                ),
                requests::serve_queries(&reader, queries),
                requests::dump(&reader, dump),
            );
        }
    }
}
