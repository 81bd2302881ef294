//! Runs the slow-path stages in order. Each stage's verdict selects the next.
//!
//! Stages are grouped to minimise comparisons, and a final verdict returns early.

use kube_vip_common::stats::Reason;

use super::verdict::{
    ADMIT_FLOW, ADMIT_NAT_FLOW, CLASSIFY, CREATE_FLOW, DECAPSULATE, DIRECT_CONNECTION,
    FIND_UDP_SESSION, FIRST_FRAGMENT, ICMP_ERROR, LATER_FRAGMENT, NAT, NO_FRONTEND, PARSE_UNUSUAL,
    PROBE, PROXY, RECORD_NAT_FLOW, REDIRECT, REFUSE, REPLIES_ONLY, SEARCH_CLIENT_PORT,
    SEARCH_NAT_PORT, SELECT_BACKEND, STAGE_MASK, SUBSTITUTE_DIRECT_PORT, TRY_HALF_OPEN,
    TRY_NAT_FLOW, TRY_NAT_THEN_PEER, TUNNEL, UNKNOWN_CONNECTION,
};
use super::{
    Action, NO_ARGUMENT, Verdict, classify, client_port, create_flow, decapsulate, direct,
    direct_port, egress_reply, error, fragments, guarded, located, loops, nat, nat_begin,
    nat_error, nat_miss, nat_open, nat_port, nat_reply, netfilter, open, probe, refuse, resume,
    second_chance, slow_path, stray, tunnel, unbalanced, uncopied, unrecorded, unrouted, visit,
};
use crate::family::Family;
use crate::hook::Hook;
use crate::packet::Packet;
use crate::{budget, count, helpers};

/// Runs the stages from the one that the packed verdict `word` names, and returns the final action.
#[inline(always)]
pub(super) fn run_to_final_action<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    word: u64,
) -> Action {
    let word = run_stages::<F>(packet, word);
    if next_stage(word) == REDIRECT { redirect(word as u32) } else { Action::from_number(word) }
}

/// Runs the slow path for an IP packet, and returns the final packed [`Verdict`].
///
/// The slow path consists of stages, which are separate eBPF functions. Each returns a verdict packed into one word,
/// which names the next stage and holds its arguments. The stages are listed in the order in which they can follow each
/// other.
#[inline(always)]
fn run_stages<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    // A new flow that the fast path has admitted skips these stages.
    if next_stage(verdict) != CREATE_FLOW {
        // Drop packets in a routing loop, and pass unrelated ones.
        if next_stage(verdict) == CLASSIFY {
            verdict = loops::run::<F>(packet, verdict);
            if Verdict::is_final(verdict) {
                return verdict;
            }
            verdict = classify::run::<F>(packet, NO_ARGUMENT);
            if Verdict::is_final(verdict) {
                return verdict;
            }
        }

        // Remove any tunnel header, parse unusual packets up to their transport header, and then select a backend. The
        // early returns only save comparisons.
        if next_stage(verdict) == DECAPSULATE {
            verdict = run_tunnel_stages::<F>(packet);
            if Verdict::is_final(verdict) {
                return verdict;
            }
        }
        if next_stage(verdict) == PARSE_UNUSUAL {
            verdict = run_parsing_stages::<F>(packet);
        }
        if next_stage(verdict) == SELECT_BACKEND {
            // The transport header has been located, so this stage can select the backend.
            verdict = located::run::<F>(packet, arguments(verdict));
            if Verdict::is_final(verdict) {
                return verdict;
            }
        }

        // Decide whether the packet may start a new flow on this host.
        verdict = run_admission_stages::<F>(packet, verdict);
    }

    // Record and deliver a new flow to a local backend.
    if next_stage(verdict) == CREATE_FLOW {
        verdict = run_flow_creation_stages::<F>(packet, verdict);
        if Verdict::is_final(verdict) {
            return verdict;
        }
    }

    run_remaining_stages::<F>(packet, verdict)
}

/// Runs the stages that decide whether a packet starts a new flow on this host. Each runs only if the packed `verdict`
/// of the one before names it. Returns the last packed [`Verdict`].
#[inline(always)]
fn run_admission_stages<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    // Before a datagram starts a flow, look for its UDP session on this host (`resume`) and on others (`visit`).
    // `unrouted::steer` sends a new flow back to the VIP's owner if this host has no route to the client. `visit` and
    // `steer` take the whole verdict, which they return unchanged if they have nothing to do.
    if next_stage(verdict) == FIND_UDP_SESSION {
        verdict = resume::run::<F>(packet, arguments(verdict));
        if next_stage(verdict) == ADMIT_FLOW {
            verdict = unrouted::steer::<F>(packet, verdict);
        }
        if next_stage(verdict) == ADMIT_FLOW {
            verdict = visit::run::<F>(packet, verdict);
        }
    } else if next_stage(verdict) == ADMIT_FLOW {
        verdict = unrouted::steer::<F>(packet, verdict);
    }

    // This host owns the VIP, and the backend's host has sent a flow back for lack of a route. A service proxy such as
    // kube-proxy gets it.
    if next_stage(verdict) == PROXY {
        verdict = unrouted::proxy::<F>(packet, arguments(verdict));
    }

    // Select the local backend, and check the source ranges and the rate limit.
    if next_stage(verdict) == ADMIT_FLOW {
        verdict = open::run::<F>(packet, arguments(verdict));
    }
    verdict
}

/// Runs the stages for a packet that no local flow has taken: those for NAT, for unknown connections, and for packets
/// without a frontend. Each runs only if the packed `verdict` of the one before names it. Returns the final packed
/// [`Verdict`].
#[inline(always)]
fn run_remaining_stages<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    let is_slot_on_peer = next_stage(verdict) == TRY_NAT_THEN_PEER;
    // `NAT`: the selected backend needs NAT. The other two verdicts only look for an existing NAT flow, which may date
    // from before a table change. They differ in who handles a miss: this host (`TRY_NAT_FLOW`), or a peer.
    if next_stage(verdict) == NAT || next_stage(verdict) == TRY_NAT_FLOW || is_slot_on_peer {
        // This stage takes the whole verdict, not only its arguments, because the stage name tells it whether it may
        // open a NAT flow.
        verdict = nat::run::<F>(packet, verdict);
        if Verdict::is_final(verdict) {
            return verdict;
        }
        // The NAT stage reports a miss as `TRY_HALF_OPEN`. The packet can then go to the peer.
        if is_slot_on_peer && next_stage(verdict) == TRY_HALF_OPEN {
            verdict = nat_miss::run::<F>(packet, arguments(verdict));
        }
    }

    if next_stage(verdict) == ADMIT_NAT_FLOW {
        verdict = run_new_nat_flow_stages::<F>(packet, verdict);
    }
    // No established or NAT flow matches, so search the half-open table, and then other hosts.
    if next_stage(verdict) == TRY_HALF_OPEN {
        verdict = run_unknown_connection_stages::<F>(packet, verdict);
    }

    // A packet without a frontend may be the reply of a NAT flow.
    if next_stage(verdict) == NO_FRONTEND {
        verdict = nat_reply::run::<F>(packet, verdict);
        if Verdict::is_final(verdict) {
            return verdict;
        }
        verdict = run_no_frontend_stages::<F>(packet, verdict);
    }

    run_output_stages::<F>(packet, verdict)
}

/// Runs the stages that come last: they record a first fragment's verdict, and then encapsulate or reject the packet if
/// its packed `verdict` asks for that. Returns the final packed [`Verdict`].
#[inline(always)]
fn run_output_stages<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    // Later fragments repeat this verdict, so it is recorded before a tunnel header is added.
    if verdict & FIRST_FRAGMENT != 0 {
        verdict = fragments::remember::<F>(packet, verdict);
    }
    if next_stage(verdict) == TUNNEL {
        verdict = tunnel::run::<F>(packet, arguments(verdict));
    }
    if next_stage(verdict) == REFUSE {
        verdict = refuse::run::<F>(packet, arguments(verdict));
    }
    verdict
}

/// Runs the stages for a packet that a peer may have encapsulated: removes the outer header, and classifies the inner
/// packet. Returns a packed [`Verdict`], which names the next stage.
#[inline(always)]
fn run_tunnel_stages<F: Family>(packet: &mut Packet<'_, impl Hook>) -> u64 {
    let verdict = decapsulate::run::<F>(packet, NO_ARGUMENT);
    if next_stage(verdict) != CLASSIFY {
        return verdict;
    }

    let verdict = classify::run::<F>(packet, classify::FROM_TUNNEL);
    // Peers never nest tunnels, and an unrelated inner packet (`Action::Next`) must not pass to this host's own ports.
    // Both are handled as packets without a frontend.
    if next_stage(verdict) == DECAPSULATE || verdict == Verdict::done(Action::Next).pack() {
        return Verdict::NO_FRONTEND.pack();
    }
    // Tell the stage that selects the backend that the packet came out of a tunnel.
    if next_stage(verdict) == SELECT_BACKEND { verdict | located::FROM_TUNNEL } else { verdict }
}

/// Runs the stages for fragments, extension headers, SCTP and ICMP errors. Returns a packed [`Verdict`], which names
/// the next stage.
#[inline(always)]
fn run_parsing_stages<F: Family>(packet: &mut Packet<'_, impl Hook>) -> u64 {
    // Skip any extension headers, and find out what kind of packet this is.
    let mut verdict = slow_path::run::<F>(packet, NO_ARGUMENT);
    // A non-first fragment is treated as its first one was.
    if next_stage(verdict) == LATER_FRAGMENT {
        verdict = fragments::follow::<F>(packet, NO_ARGUMENT);
    }

    // Match an ICMP error against the NAT flows first. If none matches, the verdict stays the same, and the next stage
    // tries the flows that are balanced without NAT.
    if next_stage(verdict) == ICMP_ERROR {
        verdict = nat_error::run::<F>(packet, NO_ARGUMENT);
    }
    if next_stage(verdict) == ICMP_ERROR {
        verdict = error::run::<F>(packet, NO_ARGUMENT);
    }
    verdict
}

/// Runs the stages that record a new flow to a local backend and deliver its first packet. They take and return a
/// packed [`Verdict`], which names the next stage and holds its arguments.
#[inline(always)]
fn run_flow_creation_stages<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    mut verdict: u64,
) -> u64 {
    // Each new flow uses up some of the room in the flow tables. If none is left, it cannot be recorded until the agent
    // enlarges them.
    if !budget::reserve_entry(F::FLOW_GROUP) {
        return unrecorded::run::<F>(packet, arguments(verdict));
    }

    // Some frontends leave the address translation to netfilter.
    if netfilter::is_in_use() {
        verdict = netfilter::run::<F>(packet, arguments(verdict));
        if next_stage(verdict) != CREATE_FLOW {
            return verdict;
        }
    }

    verdict = create_flow::run::<F>(packet, arguments(verdict));
    if next_stage(verdict) != SEARCH_CLIENT_PORT {
        return verdict;
    }

    // The client's port collides with another flow. Search for a substitute, and then record the flow again.
    for _ in 0..client_port::ROUNDS {
        verdict = client_port::run::<F>(packet, arguments(verdict));
        if next_stage(verdict) != SEARCH_CLIENT_PORT {
            break;
        }
    }
    if next_stage(verdict) == CREATE_FLOW {
        verdict = create_flow::run::<F>(packet, arguments(verdict));
    }
    verdict
}

/// Runs the stages that admit a new NAT flow, search for its source port and record it. They take and return a packed
/// [`Verdict`], which names the next stage and holds its arguments.
#[inline(always)]
fn run_new_nat_flow_stages<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    // Before a datagram starts a flow, look for its UDP session on other hosts.
    verdict = visit::run::<F>(packet, verdict);
    if next_stage(verdict) != ADMIT_NAT_FLOW {
        return verdict;
    }

    // Admit the flow. Only the VIP's owner may translate, unless the VIP is routed to all hosts.
    verdict = nat_open::run::<F>(packet, arguments(verdict));
    // An admitted flow needs room in the NAT table.
    if next_stage(verdict) == SEARCH_NAT_PORT && !budget::reserve_entry(F::NAT_GROUP) {
        return drop_over_budget(verdict);
    }

    // Each round tries a few source ports.
    for _ in 0..nat_port::MAX_ROUNDS {
        if next_stage(verdict) != SEARCH_NAT_PORT {
            break;
        }
        verdict = nat_port::run::<F>(packet, arguments(verdict));
    }

    if next_stage(verdict) == RECORD_NAT_FLOW {
        // Record the flow with the port that was found, and send its first packet.
        verdict = nat_begin::run::<F>(packet, arguments(verdict));
    }
    verdict
}

/// Counts a new flow for which the table has no room yet, and returns the packed verdict that drops it.
///
/// The flag `FIRST_FRAGMENT` of the previous `verdict` is kept, so that the stage that tracks fragments still runs.
#[inline(always)]
fn drop_over_budget(verdict: u64) -> u64 {
    count::reason(Reason::FlowTableGrowing);
    Verdict::done(Action::Drop).pack() | verdict & FIRST_FRAGMENT
}

/// Runs the stages for a mid-connection packet that has no established flow here, until one of them handles it. They
/// take and return a packed [`Verdict`], which names the next stage and holds its arguments.
#[inline(always)]
fn run_unknown_connection_stages<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    mut verdict: u64,
) -> u64 {
    // Despite its name, `stray` looks for the connection in this host's half-open table.
    verdict = stray::run::<F>(packet, arguments(verdict));
    if next_stage(verdict) == UNKNOWN_CONNECTION {
        // An upgrade may not have copied its record yet.
        verdict = uncopied::run::<F>(packet, arguments(verdict));
    }
    if next_stage(verdict) == UNKNOWN_CONNECTION {
        // The connection may be on the VIP's owner, if this host has no route to the client. This stage takes the whole
        // verdict, because it also serves new flows.
        verdict = unrouted::steer::<F>(packet, verdict);
    }
    if next_stage(verdict) == UNKNOWN_CONNECTION {
        // The connection may be on a host that an earlier Maglev table has selected for it.
        verdict = second_chance::run::<F>(packet, arguments(verdict));
    }
    verdict
}

/// Runs the stages for a packet to one of our addresses that matches no frontend and no NAT flow. Each runs only if the
/// packed `verdict` of the one before names it. Returns the last packed [`Verdict`].
#[inline(always)]
fn run_no_frontend_stages<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    if next_stage(verdict) == NO_FRONTEND {
        // The packet may be a reply to a connection that a Pod has opened from a VIP.
        verdict = egress_reply::run::<F>(packet, verdict);
    }
    if next_stage(verdict) == NO_FRONTEND {
        // The verdict is unchanged if it is no such reply. The stage for `unbalanced` ports passes or rejects the
        // packet, or names one of the stages below.
        verdict = unbalanced::run::<F>(packet, verdict);
    }

    // A packet for a local backend's own address may have the same client port as a balanced flow. Its connection then
    // gets a substitute port.
    if next_stage(verdict) == DIRECT_CONNECTION {
        verdict = direct::run::<F>(packet, verdict);
        if next_stage(verdict) == SUBSTITUTE_DIRECT_PORT {
            verdict = direct_port::run::<F>(packet, verdict);
        }
    }

    // A Service address does not expose the host's other ports. Only replies to the host's own connections pass.
    if next_stage(verdict) == REPLIES_ONLY {
        verdict = guarded::run::<F>(packet, verdict);
    }
    if next_stage(verdict) == PROBE {
        verdict = probe::run::<F>(packet, verdict);
    }
    verdict
}

#[inline(always)]
fn redirect(ifindex: u32) -> Action {
    helpers::redirect(ifindex);
    Action::Redirect
}

/// The bits of a packed verdict that name the next stage.
#[inline(always)]
const fn next_stage(verdict: u64) -> u64 {
    verdict & STAGE_MASK
}

/// The other bits of a packed verdict, which the next stage takes as its argument.
#[inline(always)]
const fn arguments(verdict: u64) -> u64 {
    verdict & !STAGE_MASK
}
