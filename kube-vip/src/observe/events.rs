//! What the kernel programs tell of their own accord: events, and log lines where they are wanted.

use std::net::IpAddr;

use aya::maps::{MapData, RingBuf};
use kube_vip_common::event::{
    ARP_CONFLICT, CLIENT_ELSEWHERE, Event, LOG_LINE, ND_CONFLICT, PORTS_EXHAUSTED,
};
use nix::net::if_::if_indextoname;
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::conflicts::Claim;
use crate::dataplane::{event, poll};
use crate::view::Mac;

/// Passes on what the programs tell, for ever: to the log, and to whom it concerns who else claims a VIP, and which
/// clients of translated connections come from `elsewhere` on the link.
pub async fn listen(
    events: RingBuf<MapData>,
    claims: mpsc::Sender<Claim>,
    elsewhere: mpsc::Sender<IpAddr>,
) {
    let Ok(mut events) = poll(events) else { return };
    while let Ok(mut ready) = events.readable_mut().await {
        while let Some(record) = ready.get_inner_mut().next() {
            // Who is behind with older ones has enough to do.
            match tell(&record) {
                Some(Said::Claim(claim)) => drop(claims.try_send(claim)),
                Some(Said::Elsewhere(client)) => drop(elsewhere.try_send(client)),
                None => {}
            }
        }
        ready.clear_ready();
    }
}

enum Said {
    Claim(Claim),
    Elsewhere(IpAddr),
}

fn tell(record: &[u8]) -> Option<Said> {
    let event = event(record)?;
    let by = match event.kind {
        ARP_CONFLICT => "ARP",
        ND_CONFLICT => "neighbour discovery",
        PORTS_EXHAUSTED => {
            exhausted(&event);
            return None;
        }
        CLIENT_ELSEWHERE => return Some(Said::Elsewhere(event.address.to_ip())),
        kind if kind & LOG_LINE != 0 => {
            let (reason, mac) = (kind ^ LOG_LINE, Mac(event.mac.octets));
            info!(target: "kube_vip_ebpf::log", "reason {reason} from {mac} on interface {}", event.ifindex);
            return None;
        }
        _ => return None,
    };
    let (address, mac) = (event.address.to_ip(), Mac(event.mac.octets));
    let interface = if_indextoname(event.ifindex).map_or_else(
        |_| format!("number {}", event.ifindex),
        |name| name.to_string_lossy().into_owned(),
    );
    Some(Said::Claim(Claim { address, mac, interface, by }))
}

fn exhausted(event: &Event) {
    let backend = event.address.to_ip();
    warn!(
        %backend,
        "no free port for another translated connection to this backend: new connections to it are \
         dropped until one ends; more backends, or an agent on its host, help"
    );
}
