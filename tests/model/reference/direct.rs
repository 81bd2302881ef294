//! Models direct connections to a local backend. Of two connections with the same ports there, the newer one gets
//! another client port.

use kube_vip_common::stats::Reason;

use super::Action;
use super::balance::{another_port, flow, is_free};
use super::host::{Endpoint, Host, Teardown, Tuple};
use super::packet::{Frame, Ip, RST, SCTP, TCP, Transport, UDP};

pub(super) fn handle(host: &mut Host, frame: &Frame, ip: &Ip, transport: &Transport) -> Action {
    if !host.is.served.contains(&(ip.destination, transport.destination)) {
        return Action::Untouched;
    }

    let flow = flow(ip, transport);
    if let Some(port) = substitute_port(host, &flow, transport) {
        return from_port(frame, ip, port);
    }

    let backend = Endpoint::new(flow.destination, flow.destination_port, 0);
    let reply = Tuple::reply_to(&flow, &backend);
    let known = host.has.replies.get(&reply).or_else(|| host.has.half.get(&reply)).copied();
    let mut action = Action::Untouched;
    if let Some(vip) = known.filter(|_| !transport.goes_on()) {
        let balanced = Tuple::flow_of(&reply, &vip);
        // The service proxy's flow to a removed VIP does not collide with itself.
        if balanced == flow {
            return Action::Untouched;
        }
        if is_open(host, &balanced, &backend) {
            return match renumber(host, flow, backend) {
                Some(port) => from_port(frame, ip, port).and(Reason::PortChanged),
                None => Action::Dropped(Reason::FlowTableFull),
            };
        }

        let record = host.has.flows.get(&balanced);
        let record = record.filter(|it| (it.address, it.port) == (backend.address, backend.port));
        let is_closed = record.is_some_and(|it| it.ends.client_done && it.ends.backend_done);
        let is_reset = record.is_some() && !is_closed;
        if flow.protocol == TCP && (is_reset || host.has.half.contains_key(&reply)) {
            // The backend's SYN-ACK will tell when the old connection is gone.
            for map in [&mut host.has.replies, &mut host.has.half] {
                map.entry(reply).and_modify(|vip| vip.direct = true);
            }
            return Action::Untouched;
        }

        host.has.replies.remove(&reply);
        host.has.half.remove(&reply);
        if is_closed || flow.protocol == SCTP {
            host.has.forget(&balanced, &reply);
        }
        action = Action::Counted(Reason::FlowReplaced);
    }

    if transport.has(RST) {
        host.has.direct.remove(&reply);
    } else if flow.protocol != SCTP {
        host.has.direct.insert(reply);
    }
    action
}

fn substitute_port(host: &mut Host, flow: &Tuple, transport: &Transport) -> Option<u16> {
    let record = *host.has.flows.get(flow).filter(|record| record.direct)?;
    let origin = host.has.replies.get(&Tuple::reply_to(flow, &record));
    if !origin.is_some_and(|origin| {
        origin.address == flow.destination && origin.client_port == flow.source_port
    }) {
        host.has.flows.remove(flow);
        return None;
    }

    if transport.opens() {
        host.has.flows.insert(*flow, Endpoint { ends: Teardown::default(), ..record });
    } else {
        host.has.ends(flow, transport, true);
    }
    Some(record.client_port)
}

/// Whether a balanced flow is an established connection or any UDP flow to `backend`.
fn is_open(host: &Host, balanced: &Tuple, backend: &Endpoint) -> bool {
    let record = match balanced.protocol {
        TCP => host.has.flows.get(balanced),
        UDP => host.has.flows.get(balanced).or_else(|| host.has.half.get(balanced)),
        _ => None,
    };
    record.is_some_and(|record| {
        let has_ended = record.ends.reset || record.ends.client_done && record.ends.backend_done;
        (record.address, record.port) == (backend.address, backend.port) && !has_ended
    })
}

fn renumber(host: &mut Host, flow: Tuple, backend: Endpoint) -> Option<u16> {
    for turn in 1..8 {
        let record = Endpoint { client_port: another_port(&flow, turn), direct: true, ..backend };
        let reply = Tuple::reply_to(&flow, &record);
        if is_free(host, &reply, false) {
            host.has.flows.insert(flow, record);
            host.has.replies.insert(reply, Endpoint { client_port: flow.source_port, ..backend });
            return Some(record.client_port);
        }
    }
    None
}

fn from_port(frame: &Frame, ip: &Ip, port: u16) -> Action {
    let mut ip = ip.clone();
    ip.change(|ip| ip.set_port(ip.content().1, port));
    Action::Delivered(Frame { rest: ip.bytes(), ..frame.clone() }, vec![])
}
