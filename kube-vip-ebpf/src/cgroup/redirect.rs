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
use super::reverse::client_key;
use super::socket::{AddressFamily, Call, SocketAddress};
use crate::family::{Ports, protocol};
use crate::ingress::pick;
use crate::maps::{self, BACKENDS, CLIENTS_REF, Entries as _, FILTER};
use crate::{abandoned, budget, count, helpers};

/// The selected backend's socket address and id.
#[derive(Clone, Copy)]
struct Selected {
    address: SocketAddress,
    id: u32,
}

/// Selects a new backend for every `connect`, including on UDP sockets.
#[inline(always)]
pub(super) fn connect<N: AddressFamily>(call: &Call) -> Verdict {
    const NEW_BACKEND: bool = false;

    redirect::<N>(call, NEW_BACKEND)
}

/// Redirects a datagram. A socket keeps its backend for a frontend while that backend is in service.
#[inline(always)]
pub(super) fn send<N: AddressFamily>(call: &Call) -> Verdict {
    const SAME_BACKEND: bool = true;

    redirect::<N>(call, SAME_BACKEND)
}

/// Load-balances a local `connect` or `sendmsg` call: if its destination is a frontend (a VIP and port) that this
/// socket may use, replaces it with a backend's address. With `keeps_backend`, the backend of the socket's earlier
/// datagrams is preferred.
///
/// The call may instead be refused, if the frontend excludes this client or has no backend.
#[inline(always)]
fn redirect<N: AddressFamily>(call: &Call, keeps_backend: bool) -> Verdict {
    const TCP: u32 = protocol::TCP as u32;
    const UDP: u32 = protocol::UDP as u32;

    let vip = N::address(call);
    if !may_be_frontend(&vip) {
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
    // Redirection is skipped for a frontend that is being removed, for the agent's health checks of a host address, and
    // normally once the agent is gone.
    if is_exempt(call, frontend.flags) {
        return Verdict::Proceed;
    }
    let Some(client) = Client::of(call) else {
        return Verdict::Proceed;
    };

    let cookie = call.cookie();
    let earlier = if keeps_backend { earlier_backend(cookie, vip, protocol) } else { None };
    // A service proxy such as kube-proxy may handle the socket instead. A socket that already has a backend keeps it,
    // because a connected socket accepts no replies from any other.
    if earlier.is_none() && is_left_to_proxy(frontend, client, protocol) {
        return Verdict::Proceed;
    }
    // The source ranges are checked only when the socket gets a new backend.
    if frontend.flags & RESTRICTED != 0
        && earlier.is_none()
        && !client.is_in_source_ranges(frontend.id, vip)
    {
        return handle_excluded(client);
    }

    let Some(backend) = earlier.or_else(|| select_backend(frontend, client, vip)) else {
        return handle_no_backend(frontend.flags);
    };

    if earlier.is_none() {
        // Count the new record, so that the agent enlarges the table in time. The result is ignored: the call is
        // redirected even if its record evicts another.
        budget::reserve_entry(Group::Clients);
    }
    if !record_redirect(cookie, vip, backend, protocol, earlier.is_some()) {
        count::socket_call(Reason::ClientUnrecorded);
    }

    N::set_address(call, backend.address);
    count::socket_call(Reason::ClientBalanced);
    Verdict::Proceed
}

/// Whether the IP address of `destination` is in the bitmap of balanced addresses. This one array access rules out most
/// calls, but has false positives.
#[inline(always)]
fn may_be_frontend(destination: &SocketAddress) -> bool {
    let [high, low] = destination.address;
    let bit = match destination.v4() {
        Some(v4) => Bit::of_v4(u32::from_ne_bytes(v4)),
        None => Bit::of_v6(high, low),
    };
    FILTER.get(TRANSPORT).is_some_and(|filter| bit.is_set(filter))
}

/// Whether a socket call to a balanced address and port (a frontend) is left unchanged all the same.
#[inline(always)]
fn is_exempt(call: &Call, frontend_flags: u32) -> bool {
    // A retired frontend only remains for its open connections.
    if frontend_flags & RETIRED != 0 {
        return true;
    }

    // The agent marks its health checks with this priority. A backend on this host may have the same address and port
    // as a frontend, and the check must reach that very backend.
    let is_host_address = frontend_flags & HOST_ADDRESS != 0;
    if is_host_address && call.priority() == PROBE_PRIORITY {
        return true;
    }

    // Redirecting may have ended because the user-space agent is gone. A VIP may then expire, unlike a host address.
    !abandoned::redirects_sockets(is_host_address)
}

/// Refuses a call to a frontend that has no backend. On one of the host's own addresses the call proceeds instead,
/// because a local process may listen on that port.
#[inline(always)]
fn handle_no_backend(frontend_flags: u32) -> Verdict {
    if frontend_flags & HOST_ADDRESS != 0 {
        return Verdict::Proceed;
    }

    count::socket_call(Reason::ClientRefused);
    helpers::connection_refused();
    Verdict::Refuse
}

/// Whether the service proxy, if there is one, handles this socket. It gets all UDP sockets, and those of Pods if the
/// frontend says so.
#[inline(always)]
fn is_left_to_proxy(frontend: Frontend, client: Client, protocol: u8) -> bool {
    // A Pod may need the proxy, because it has a sidecar that reads the destination, or no route to the backends.
    let is_proxied_pod =
        matches!(client, Client::Pod(_)) && frontend.flags & PROXY_SERVES_PODS != 0;
    // A redirected, connected UDP socket would stick to a deleted Pod, whereas the proxy moves its flow.
    (is_proxied_pod || protocol == protocol::UDP) && maps::has_service_proxy()
}

/// Handles a socket that the frontend's allowed source ranges do not cover. A host process is refused. A Pod's address
/// is not known yet, so its call proceeds unchanged and its packets are checked at ingress.
#[inline(always)]
fn handle_excluded(client: Client) -> Verdict {
    match client {
        Client::Pod(_) => Verdict::Proceed,
        Client::Host => {
            count::socket_call(Reason::ClientExcluded);
            helpers::connection_refused();
            Verdict::Refuse
        }
    }
}

/// Returns the backend to which the socket with this `cookie` has sent its earlier datagrams for `vip`, if that backend
/// is still in service.
#[inline(always)]
fn earlier_backend(cookie: u64, vip: SocketAddress, protocol: u8) -> Option<Selected> {
    let record = maps::get_copy(&CLIENTS_REF, &client_key(cookie, vip, protocol, TO_BACKEND))?;
    let Backend { address, port, flags, .. } = *BACKENDS.get(record.backend)?;
    let address = SocketAddress::new(&address, port);

    // Backend ids are reused, so the address must still be the recorded one.
    let is_in_service = flags & (IN_USE | DOWN) == IN_USE
        && address == SocketAddress::new(&record.address, record.port);
    is_in_service.then_some(Selected { address, id: record.backend })
}

/// Selects a backend from the frontend's Maglev table: at random, or by the client's identity with session affinity.
/// Returns `None` if the frontend has no backend.
#[inline(always)]
fn select_backend(frontend: Frontend, client: Client, vip: SocketAddress) -> Option<Selected> {
    let hash = if frontend.flags & CLIENT_AFFINITY == 0 {
        // The source port is not known yet, so use a random hash. Only its upper half selects the slot.
        FlowHash::new(u64::from(helpers::random()) << 32)
    } else {
        client.hash(frontend.seed, vip)
    };

    // With affinity, a client whose slot has moved may be pinned to its old backend. That is looked up by source
    // address, which is known only for the host's own sockets.
    let slot = match client.assumed_address(vip) {
        Some(address) if frontend.flags & CLIENT_AFFINITY != 0 => {
            maps::pinned_slot_or(address, frontend.id, pick::slot(frontend, hash))
        }
        _ => pick::slot(frontend, hash),
    };
    if !slot.is_some() {
        return None;
    }

    let backend = BACKENDS.get(slot.backend())?;
    let address = SocketAddress::new(&backend.address, backend.port);
    Some(Selected { address, id: slot.backend() })
}

/// Records in `CLIENTS` that the socket with this `cookie` was redirected from `vip` to `backend`. Returns
/// false if an insert fails.
///
/// The reverse entry lets `recvmsg` and `getpeername` report the VIP. For UDP, a forward entry keeps later datagrams on
/// the same backend; it is written unless `has_forward_entry` says that it exists.
#[inline(always)]
fn record_redirect(
    cookie: u64,
    vip: SocketAddress,
    backend: Selected,
    protocol: u8,
    has_forward_entry: bool,
) -> bool {
    let reverse_key = client_key(cookie, backend.address, protocol, TO_VIP);
    // The lookup refreshes the reverse entry, so that the LRU does not evict it before the forward entry.
    let is_up_to_date = maps::get_copy(&CLIENTS_REF, &reverse_key)
        .is_some_and(|entry| SocketAddress::new(&entry.address, entry.port) == vip);
    let has_reverse_entry =
        is_up_to_date || CLIENTS_REF.insert(reverse_key, client_entry(vip, backend.id), 0).is_ok();

    if has_forward_entry || protocol != protocol::UDP {
        return has_reverse_entry;
    }

    let forward_key = client_key(cookie, vip, protocol, TO_BACKEND);
    CLIENTS_REF.insert(forward_key, client_entry(backend.address, backend.id), 0).is_ok()
        && has_reverse_entry
}

/// Builds a value of `CLIENTS` that leads to `target`.
#[inline(always)]
fn client_entry(target: SocketAddress, backend_id: u32) -> ClientEnd {
    ClientEnd { address: target.to_address(), port: target.port, pad: 0, backend: backend_id }
}
