//! Reads events from the eBPF ring buffer.

use std::net::IpAddr;
use std::sync::Arc;

use aya::maps::{MapData, RingBuf};
use kube_vip_common::event::{
    ARP_CONFLICT, CLIENT_ELSEWHERE, Event, LOG_LINE, ND_CONFLICT, PORTS_EXHAUSTED, REFUSAL_WITHHELD,
};
use nix::net::if_::if_indextoname;
use tokio::sync::{Notify, mpsc};
use tracing::{info, warn};

use crate::drivers::dataplane::{event, poll};
use crate::status::history::conflicts::Claim;
use crate::view::Mac;

/// Reads the events of the eBPF programs and passes them on: address conflicts to `claims`, NAT clients with a new MAC
/// address to `moved`, and most others to the log.
///
/// `backend_refused` is notified when a backend has refused a connection and the programs have kept that from the
/// client, so that the agent can probe the backend before the client retries.
pub(crate) async fn dispatch(
    events: RingBuf<MapData>,
    claims: mpsc::Sender<Claim>,
    moved: mpsc::Sender<IpAddr>,
    backend_refused: Arc<Notify>,
) {
    let Ok(mut events) = poll(events) else { return };
    while let Ok(mut ready) = events.readable_mut().await {
        while let Some(record) = ready.get_inner_mut().next() {
            // Drop the event if its receiver's queue is full.
            match decode_or_log(&record) {
                Some(Notification::Claim(claim)) => drop(claims.try_send(claim)),
                Some(Notification::ClientMoved(client)) => drop(moved.try_send(client)),
                Some(Notification::Refusal) => backend_refused.notify_one(),
                None => {}
            }
        }
        ready.clear_ready();
    }
}

enum Notification {
    Claim(Claim),
    ClientMoved(IpAddr),
    Refusal,
}

/// Decodes an event from the eBPF ring buffer into a notification for the agent. Events that are only informational are
/// logged here. Returns `None` for those, and for invalid or unknown events.
fn decode_or_log(record: &[u8]) -> Option<Notification> {
    let event = event(record)?;
    match event.kind {
        ARP_CONFLICT => Some(address_conflict(&event, "ARP")),
        ND_CONFLICT => Some(address_conflict(&event, "neighbour discovery")),
        // A client of a NAT connection has a new MAC address.
        CLIENT_ELSEWHERE => Some(Notification::ClientMoved(event.address.to_ip())),
        // A backend has refused a connection, and the eBPF programs have kept that from the client.
        REFUSAL_WITHHELD => Some(Notification::Refusal),
        PORTS_EXHAUSTED => {
            log_exhaustion(&event);
            None
        }
        kind if kind & LOG_LINE != 0 => {
            // The lower bits are a `Reason` code, which says what has happened to the packet.
            let reason = kind ^ LOG_LINE;
            let mac = Mac(event.mac.octets);
            info!(target: "kube_vip_ebpf::log", "reason {reason} from {mac} on interface {}", event.ifindex);
            None
        }
        _ => None,
    }
}

/// Builds the notification that another host has claimed an address through `protocol`.
fn address_conflict(event: &Event, protocol: &'static str) -> Notification {
    let address = event.address.to_ip();
    let mac = Mac(event.mac.octets);
    let interface = match if_indextoname(event.ifindex) {
        Ok(name) => name.to_string_lossy().into_owned(),
        Err(_) => format!("ifindex {}", event.ifindex),
    };
    Notification::Claim(Claim { address, mac, interface, by: protocol })
}

fn log_exhaustion(event: &Event) {
    let backend = event.address.to_ip();
    warn!(
        %backend,
        "NAT ports exhausted: new connections to this backend are dropped until one closes; \
         add backends or run an agent on its host"
    );
}
