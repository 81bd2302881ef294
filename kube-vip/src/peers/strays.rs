//! Which of the connections that are here the tables lead elsewhere, and whom that is told.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::Symbol;
use kube_vip_common::node::THIS_NODE;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::Shared;
use crate::config::TransportAddr;
use crate::dataplane::{Flow, Recorded, SysError, World};

/// Between two looks: tables may change many times a second.
const PAUSE: Duration = Duration::from_millis(200);

/// Looking takes at most this part of the time.
const SHARE: u32 = 10;

/// Some time after a change other hosts have the same tables, and what they began meanwhile by older
/// ones is looked for.
const AFTER: Duration = Duration::from_secs(3);

/// IP protocol number (RFC 768). A datagram of a flow that is not known begins one.
const UDP: u8 = 17;

/// Tells other hosts of strays, for ever.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut again = None;
    loop {
        let waits = again.map_or(Duration::from_secs(3600), |at: Instant| {
            at.saturating_duration_since(Instant::now())
        });
        again = match timeout(waits, shared.moved.notified()).await {
            Ok(()) => Some(Instant::now() + AFTER),
            Err(_) => None,
        };
        let began = Instant::now();
        let looking = {
            let shared = Arc::clone(&shared);
            spawn_blocking(move || find(&shared))
        };
        match looking.await {
            Ok(Ok(found)) => shared.tell(found),
            Ok(Err(error)) => tracing::warn!("strays are not told: {error:#}"),
            Err(_) => {}
        }
        sleep(PAUSE.max(began.elapsed() * SHARE)).await;
    }
}

fn find(shared: &Shared) -> Result<HashMap<Symbol, Vec<Recorded>>, SysError> {
    let world = shared.world();
    let mut finder = Finder::new(&world);
    let mut found = HashMap::<_, Vec<Recorded>>::new();
    let Some(records) = &shared.records else { return Ok(found) };
    records.flows(|record| {
        for host in finder.hosts(&record.flow) {
            found.entry(host).or_default().push(record);
        }
    })?;
    Ok(found)
}

impl Shared {
    fn tell(&self, mut found: HashMap<Symbol, Vec<Recorded>>) {
        for (name, outbox) in self.outboxes().values() {
            outbox.strays(found.remove(&name.into()).unwrap_or_default());
        }
    }
}

/// Finds out where connections are looked for.
struct Finder<'a> {
    world: &'a World,
    /// Of those tables that any connection came through.
    tables: HashMap<TransportAddr, Vec<u8>>,
}

impl<'a> Finder<'a> {
    fn new(world: &'a World) -> Self {
        Self { world, tables: HashMap::new() }
    }

    /// The other hosts that get the segments of a connection: one, or all where routers choose among them and the slot
    /// leads to no agent.
    fn hosts(&mut self, flow: &Flow) -> Vec<Symbol> {
        let Some((node, is_routed)) = self.slot(flow) else { return Vec::new() };
        if is_routed && node != THIS_NODE as u8 && !self.world.names.contains_key(&node) {
            return self.world.nodes.keys().map(Symbol::from).collect();
        }
        self.world.holder(flow.vip, node).into_iter().collect()
    }

    /// The index into `NODES` that a connection's slot leads to, and whether its frontend is routed.
    fn slot(&mut self, flow: &Flow) -> Option<(u8, bool)> {
        if flow.protocol == UDP {
            return None;
        }
        let port = flow.port()?;
        let frontend = self.world.frontends.get(&port)?;
        // Each node's table leads to its own service proxy, so segments stay at the owner, as with an empty slot.
        if frontend.frontend.delegated.is_some() && !frontend.frontend.routed {
            return Some((0, false));
        }
        let slots = self.tables.entry(port).or_insert_with(|| frontend.slots());
        Some((*slots.get(frontend.slot(flow)?)?, frontend.frontend.routed))
    }
}
