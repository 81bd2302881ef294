//! Replaces the VIP in `connect` and `sendmsg` with a backend address.
//!
//! Without session affinity the slot is random: the source port is not known yet, so there is no flow to hash.

use kube_vip_common::backend::{Backend, DOWN, IN_USE};
use kube_vip_common::client::{ClientEnd, TO_BACKEND, TO_VIP};
use kube_vip_common::filter::{Bit, TRANSPORT};
use kube_vip_common::frontend::{
    CLIENT_AFFINITY, Frontend, HOST_ADDRESS, PROXY_SERVES_PODS, RESTRICTED, RETIRED,
};
use kube_vip_common::growth::Group;
use kube_vip_common::hash::FlowHash;
use kube_vip_common::mark::PROBE_PRIORITY;
use kube_vip_common::stats::Reason;

use super::Verdict;
use super::client::Client;
use super::reverse::key;
use super::socket::{AddressFamily, Call, SocketAddress};
use crate::family::{Ports, protocol};
use crate::ingress::pick;
use crate::maps::{self, BACKENDS, CLIENTS_REF, Entries as _, FILTER};
use crate::{abandoned, budget, count, helpers};

/// The selected backend's socket address and id.
#[derive(Clone, Copy)]
struct Selected {
    name: SocketAddress,
    id: u32,
}

/// Selects a new backend for every `connect`, including on UDP sockets.
#[inline(always)]
pub(super) fn connect<N: AddressFamily>(call: &Call) -> Verdict {
    redirect::<N>(call, false)
}

/// Redirects a datagram. A socket keeps its backend for a frontend while that backend is in service.
#[inline(always)]
pub(super) fn send<N: AddressFamily>(call: &Call) -> Verdict {
    redirect::<N>(call, true)
}

/// Load-balances a local `connect` or `sendmsg` call: if its destination is a frontend (a VIP and port) that this
/// socket may use, replaces it with a backend's address. With `keeps_backend`, the backend of the socket's earlier
/// datagrams is preferred.
#[inline(always)]
fn redirect<N: AddressFamily>(call: &Call, keeps_backend: bool) -> Verdict {
    const TCP: u32 = protocol::TCP as u32;
    const UDP: u32 = protocol::UDP as u32;

    let vip = N::name(call);
    // Fast path: one array access rules out most addresses.
    let bit = match vip.v4() {
        Some(v4) => Bit::of_v4(u32::from_ne_bytes(v4)),
        None => Bit::of_v6(vip.address[0], vip.address[1]),
    };
    if !FILTER.get(TRANSPORT).is_some_and(|filter| bit.is_set(filter)) {
        return Verdict::Proceed;
    }

    let protocol = match call.protocol() {
        TCP => protocol::TCP,
        UDP => protocol::UDP,
        _ => return Verdict::Proceed,
    };

    let [high, low] = vip.address;
    let ports = Ports { source: 0, destination: vip.port, protocol };
    let Some(frontend) = maps::frontend([high, low, ports.frontend_word()]) else {
        return Verdict::Proceed;
    };
    // A retired frontend only remains for its open connections.
    if frontend.flags & RETIRED != 0 {
        return Verdict::Proceed;
    }
    if frontend.flags & HOST_ADDRESS != 0 && call.priority() == PROBE_PRIORITY {
        // The agent's health checks must reach the exact backend.
        return Verdict::Proceed;
    }
    if !abandoned::redirects_sockets(frontend.flags & HOST_ADDRESS != 0) {
        return Verdict::Proceed;
    }

    let Some(client) = Client::of(call) else {
        return Verdict::Proceed;
    };

    let cookie = call.cookie();
    let earlier = if keeps_backend { earlier_backend(cookie, vip, protocol) } else { None };
    // A socket that was redirected before a service proxy such as kube-proxy appeared keeps its backend, because a
    // connected socket accepts no replies from another.
    if earlier.is_none() && is_left_to_proxy(frontend, client, protocol) {
        return Verdict::Proceed;
    }
    if frontend.flags & RESTRICTED != 0 && earlier.is_none() && !client.may_use(frontend.id, vip) {
        return excluded(client);
    }

    let Some(chosen) = earlier.or_else(|| choose(frontend, client, vip)) else {
        if frontend.flags & HOST_ADDRESS != 0 {
            // A local process may listen on this port.
            return Verdict::Proceed;
        }
        count::call(Reason::ClientRefused);
        helpers::connection_refused();
        return Verdict::Refuse;
    };

    if earlier.is_none() {
        // Count the new record, so that the agent enlarges the table in time. The result is ignored: the call is
        // redirected even if its record evicts another.
        budget::spend(Group::Clients);
    }
    if !remember(cookie, vip, chosen, protocol, earlier.is_some()) {
        count::call(Reason::ClientUnrecorded);
    }

    N::set(call, chosen.name);
    count::call(Reason::ClientBalanced);
    Verdict::Proceed
}

/// Whether the service proxy, if there is one, handles this socket: any UDP socket, and a Pod's if the frontend says
/// so. A container may have a sidecar that reads the destination, or no route to the Pods.
#[inline(always)]
fn is_left_to_proxy(frontend: Frontend, client: Client, protocol: u8) -> bool {
    let is_pod = matches!(client, Client::Namespace(_)) && frontend.flags & PROXY_SERVES_PODS != 0;
    (is_pod || protocol == protocol::UDP) && maps::has_service_proxy()
}

/// Handles a caller that the source ranges do not cover. A Pod's address is not known yet, so its call proceeds
/// unchanged and its packets are checked at ingress.
#[inline(always)]
fn excluded(client: Client) -> Verdict {
    match client {
        Client::Namespace(_) => Verdict::Proceed,
        Client::Host => {
            count::call(Reason::ClientExcluded);
            helpers::connection_refused();
            Verdict::Refuse
        }
    }
}

/// Returns the backend to which the socket with this `cookie` has sent its earlier datagrams for `vip`, if that backend
/// is still in service.
#[inline(always)]
fn earlier_backend(cookie: u64, vip: SocketAddress, protocol: u8) -> Option<Selected> {
    let record = maps::endpoint(&CLIENTS_REF, &key(cookie, vip, protocol, TO_BACKEND))?;
    let Backend { address, port, flags, .. } = *BACKENDS.get(record.backend)?;
    let name = SocketAddress::new(&address, port);
    // Backend ids are reused, so the address must still be the recorded one.
    let is_in_service = flags & (IN_USE | DOWN) == IN_USE
        && name == SocketAddress::new(&record.address, record.port);
    is_in_service.then_some(Selected { name, id: record.backend })
}

/// Selects a backend from the frontend's Maglev table: at random, or by the client's identity with session affinity.
/// Returns `None` if the frontend has no backend.
#[inline(always)]
fn choose(frontend: Frontend, client: Client, vip: SocketAddress) -> Option<Selected> {
    let hash = if frontend.flags & CLIENT_AFFINITY == 0 {
        // The source port is not known yet, so use a random hash.
        FlowHash::new(u64::from(helpers::random()) << 32)
    } else {
        client.hash(frontend.seed, vip)
    };

    // With affinity, a client whose slot has moved may have an override that keeps its backend.
    let slot = match client.address(vip) {
        Some(address) if frontend.flags & CLIENT_AFFINITY != 0 => {
            maps::affinity(address, frontend.id, pick::slot(frontend, hash))
        }
        _ => pick::slot(frontend, hash),
    };
    if !slot.is_some() {
        return None;
    }

    let backend = BACKENDS.get(slot.backend())?;
    Some(Selected { name: SocketAddress::new(&backend.address, backend.port), id: slot.backend() })
}

/// Records in `CLIENTS` that the socket with this `cookie` was redirected from `vip` to the `chosen` backend. Returns
/// false if an insert fails.
///
/// The reverse entry lets `recvmsg` and `getpeername` report the VIP. For UDP, a forward entry keeps later datagrams on
/// the same backend.
#[inline(always)]
fn remember(
    cookie: u64,
    vip: SocketAddress,
    chosen: Selected,
    protocol: u8,
    has_forward_entry: bool,
) -> bool {
    let entry_for = |name: SocketAddress| ClientEnd {
        address: name.to_address(),
        port: name.port,
        pad: 0,
        backend: chosen.id,
    };

    let reverse_key = key(cookie, chosen.name, protocol, TO_VIP);
    let points_to_vip = |old: ClientEnd| SocketAddress::new(&old.address, old.port) == vip;
    // The lookup refreshes the reverse entry, so that the LRU does not evict it before the forward entry.
    let has_reverse = maps::endpoint(&CLIENTS_REF, &reverse_key).is_some_and(points_to_vip);
    let has_reverse = has_reverse || CLIENTS_REF.insert(reverse_key, entry_for(vip), 0).is_ok();
    if has_forward_entry || protocol != protocol::UDP {
        return has_reverse;
    }

    let forward_key = key(cookie, vip, protocol, TO_BACKEND);
    CLIENTS_REF.insert(forward_key, entry_for(chosen.name), 0).is_ok() && has_reverse
}
