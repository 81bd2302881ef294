//! Runs the slow-path stages in order. Each stage's verdict selects the next.
//!
//! Stages are grouped to minimise comparisons, and a final verdict returns early.

use kube_vip_common::stats::Reason;

use super::verdict::{
    BEGIN, CLASSIFY, CLIENT_PORT, DECAPSULATE, DIRECT, DIRECT_PORT, ERROR, FIRST_FRAGMENT, FOLLOW,
    GUARDED, KIND, LOCATED, MAYBE_NAT, NAT, NAT_BEGIN, NAT_OPEN, NAT_PORT, OPEN, PROBE, PROXY,
    REDIRECT, REFUSE, RESUME, SLOW_PATH, STRAY, TUNNEL, UNBALANCED, UNESTABLISHED, UNKNOWN,
};
use super::{
    Action, Verdict, classify, client_port, create_flow, decapsulate, direct, direct_port,
    egress_reply, error, fragments, guarded, located, loops, nat, nat_begin, nat_error, nat_miss,
    nat_open, nat_port, nat_reply, netfilter, open, probe, refuse, resume, second_chance,
    slow_path, stray, tunnel, unbalanced, uncopied, unrecorded, unrouted, visit,
};
use crate::family::Family;
use crate::hook::Hook;
use crate::packet::Packet;
use crate::{budget, count, helpers};

/// Runs the stages from the one that the packed verdict `word` names, and returns the final action.
#[inline(always)]
pub(super) fn finish<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> Action {
    let word = stages::<F>(packet, word);
    if word & KIND == REDIRECT { redirect(word as u32) } else { Action::from_number(word) }
}

/// Runs the slow path for an IP packet, and returns the final packed [`Verdict`].
///
/// The slow path consists of stages, which are separate eBPF functions. Each returns a verdict packed into one word:
/// `verdict & KIND` names the next stage, and the other bits are its arguments. The stages are listed in the order in
/// which they can follow each other.
#[inline(always)]
fn stages<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    // The fast path may have admitted a new flow already, which then skips this group.
    if verdict & KIND != BEGIN {
        // Drop packets in a routing loop, and pass unrelated ones.
        if verdict & KIND == CLASSIFY {
            verdict = loops::run::<F>(packet, verdict);
            if Verdict::is_final(verdict) {
                return verdict;
            }
            verdict = classify::run::<F>(packet, 0);
            if Verdict::is_final(verdict) {
                return verdict;
            }
        }

        // Find the transport header, and then select a backend.
        if verdict & KIND == DECAPSULATE {
            verdict = tunnelled::<F>(packet);
            if Verdict::is_final(verdict) {
                return verdict;
            }
        }
        if verdict & KIND == SLOW_PATH {
            verdict = unusual::<F>(packet);
        }
        if verdict & KIND == LOCATED {
            verdict = located::run::<F>(packet, verdict & !KIND);
            if Verdict::is_final(verdict) {
                return verdict;
            }
        }

        // Before a flow starts here, it returns to the VIP's owner if this host has no route to the client. A datagram
        // also looks for its session, first here and then on other hosts.
        if verdict & KIND == RESUME {
            verdict = resume::run::<F>(packet, verdict & !KIND);
            if verdict & KIND == OPEN {
                verdict = unrouted::steer::<F>(packet, verdict);
            }
            if verdict & KIND == OPEN {
                verdict = visit::run::<F>(packet, verdict);
            }
        } else if verdict & KIND == OPEN {
            verdict = unrouted::steer::<F>(packet, verdict);
        }

        // Leave a returned flow to the service proxy, or admit a new one.
        if verdict & KIND == PROXY {
            verdict = unrouted::proxy::<F>(packet, verdict & !KIND);
        }
        if verdict & KIND == OPEN {
            verdict = open::run::<F>(packet, verdict & !KIND);
        }
    }

    // Record and deliver a new flow to a local backend.
    if verdict & KIND == BEGIN {
        verdict = begin::<F>(packet, verdict);
        if Verdict::is_final(verdict) {
            return verdict;
        }
    }

    let maybe_nat = verdict & KIND == MAYBE_NAT;
    // A connection without a flow record may have used NAT before its slot moved.
    if verdict & KIND == NAT || verdict & KIND == STRAY || maybe_nat {
        verdict = nat::run::<F>(packet, verdict);
        if Verdict::is_final(verdict) {
            return verdict;
        }
        if maybe_nat && verdict & KIND == UNESTABLISHED {
            verdict = nat_miss::run::<F>(packet, verdict & !KIND);
        }
    }

    if verdict & KIND == NAT_OPEN {
        verdict = nat_open::<F>(packet, verdict);
    }
    if verdict & KIND == UNESTABLISHED {
        verdict = unknown_connection::<F>(packet, verdict);
    }

    // A packet without a frontend may be the reply of a NAT flow.
    if verdict & KIND == UNBALANCED {
        verdict = nat_reply::run::<F>(packet, verdict);
        if Verdict::is_final(verdict) {
            return verdict;
        }
        verdict = unbalanced::<F>(packet, verdict);
    }

    // Later fragments repeat the first one's verdict, so it is recorded before a tunnel header is added.
    if verdict & FIRST_FRAGMENT != 0 {
        verdict = fragments::remember::<F>(packet, verdict);
    }
    if verdict & KIND == TUNNEL {
        verdict = tunnel::run::<F>(packet, verdict & !KIND);
    }
    if verdict & KIND == REFUSE {
        verdict = refuse::run::<F>(packet, verdict & !KIND);
    }
    verdict
}

/// Runs the stages for a packet that a peer may have encapsulated: removes the outer header, and classifies the inner
/// packet. Returns a packed [`Verdict`], whose `KIND` bits name the next stage.
#[inline(always)]
fn tunnelled<F: Family>(packet: &mut Packet<'_, impl Hook>) -> u64 {
    let verdict = decapsulate::run::<F>(packet, 0);
    if verdict & KIND != CLASSIFY {
        return verdict;
    }

    // Peers never nest tunnels, and a packet that misses the filter must not reach this host's own ports.
    let verdict = classify::run::<F>(packet, classify::FROM_TUNNEL);
    if verdict & KIND == DECAPSULATE || verdict == Verdict::done(Action::Next).pack() {
        return Verdict::UNBALANCED.pack();
    }
    if verdict & KIND == LOCATED { verdict | located::FROM_TUNNEL } else { verdict }
}

/// Runs the stages for fragments, extension headers, SCTP and ICMP errors. Each returns a packed [`Verdict`], whose
/// `KIND` bits name the next stage.
#[inline(always)]
fn unusual<F: Family>(packet: &mut Packet<'_, impl Hook>) -> u64 {
    let mut verdict = slow_path::run::<F>(packet, 0);
    // A non-first fragment is treated as its first one was.
    if verdict & KIND == FOLLOW {
        verdict = fragments::follow::<F>(packet, 0);
    }

    // An ICMP error may be about a NAT flow, or else about a balanced one.
    if verdict & KIND == ERROR {
        verdict = nat_error::run::<F>(packet, 0);
    }
    if verdict & KIND == ERROR {
        verdict = error::run::<F>(packet, 0);
    }
    verdict
}

/// Runs the stages that record a new flow to a local backend and deliver its first packet. They take and return a
/// packed [`Verdict`]: `verdict & KIND` names the next stage, and the other bits are its arguments.
#[inline(always)]
fn begin<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    // The flow tables have no room until the agent enlarges them.
    if !budget::spend(F::FLOW_GROUP) {
        return unrecorded::run::<F>(packet, verdict & !KIND);
    }

    // Some frontends leave the address translation to netfilter.
    if netfilter::is_in_use() {
        verdict = netfilter::run::<F>(packet, verdict & !KIND);
        if verdict & KIND != BEGIN {
            return verdict;
        }
    }

    verdict = create_flow::run::<F>(packet, verdict & !KIND);
    if verdict & KIND != CLIENT_PORT {
        return verdict;
    }

    // The client's port collides with another flow. Search for a substitute, and then record the flow again.
    for _ in 0..client_port::ROUNDS {
        verdict = client_port::run::<F>(packet, verdict & !KIND);
        if verdict & KIND != CLIENT_PORT {
            break;
        }
    }
    if verdict & KIND == BEGIN {
        verdict = create_flow::run::<F>(packet, verdict & !KIND);
    }
    verdict
}

/// Runs the stages that admit a new NAT flow, search for its source port and record it. They take and return a packed
/// [`Verdict`]: `verdict & KIND` names the next stage, and the other bits are its arguments.
#[inline(always)]
fn nat_open<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    // A datagram may belong to a session on another host.
    verdict = visit::run::<F>(packet, verdict);
    if verdict & KIND != NAT_OPEN {
        return verdict;
    }

    verdict = nat_open::run::<F>(packet, verdict & !KIND);
    if verdict & KIND == NAT_PORT && !budget::spend(F::NAT_GROUP) {
        return drop_over_budget(verdict);
    }

    for _ in 0..nat_port::MAX_ROUNDS {
        if verdict & KIND != NAT_PORT {
            break;
        }
        verdict = nat_port::run::<F>(packet, verdict & !KIND);
    }

    if verdict & KIND == NAT_BEGIN {
        verdict = nat_begin::run::<F>(packet, verdict & !KIND);
    }
    verdict
}

#[inline(always)]
fn drop_over_budget(word: u64) -> u64 {
    count::reason(Reason::FlowTableGrowing);
    Verdict::done(Action::Drop).pack() | word & FIRST_FRAGMENT
}

/// Runs the stages for a mid-connection packet that has no established flow here, until one of them handles it. They
/// take and return a packed [`Verdict`]: `verdict & KIND` names the next stage, and the other bits are its arguments.
#[inline(always)]
fn unknown_connection<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    // The connection may be half-open.
    verdict = stray::run::<F>(packet, verdict & !KIND);
    if verdict & KIND == UNKNOWN {
        // An upgrade may not have copied its record yet.
        verdict = uncopied::run::<F>(packet, verdict & !KIND);
    }
    if verdict & KIND == UNKNOWN {
        // It may have gone back to the VIP's owner, for lack of a route to the client.
        verdict = unrouted::steer::<F>(packet, verdict);
    }
    if verdict & KIND == UNKNOWN {
        // It may be on a host that had its slot before.
        verdict = second_chance::run::<F>(packet, verdict & !KIND);
    }
    verdict
}

/// Runs the stages for a packet to one of our addresses that matches no frontend, starting from the result of
/// `nat_reply`. They take and return a packed [`Verdict`], whose `KIND` bits name the next stage.
#[inline(always)]
fn unbalanced<F: Family>(packet: &mut Packet<'_, impl Hook>, mut verdict: u64) -> u64 {
    if verdict & KIND == UNBALANCED {
        // It may be a reply to a connection that a Pod has opened from a VIP.
        verdict = egress_reply::run::<F>(packet, verdict);
    }
    if verdict & KIND == UNBALANCED {
        verdict = unbalanced::run::<F>(packet, verdict);
    }

    // It is for a local backend's own address, and its port may collide with a balanced flow.
    if verdict & KIND == DIRECT {
        verdict = direct::run::<F>(packet, verdict);
        if verdict & KIND == DIRECT_PORT {
            verdict = direct_port::run::<F>(packet, verdict);
        }
    }

    // At a Service address, only replies may reach the kernel.
    if verdict & KIND == GUARDED {
        verdict = guarded::run::<F>(packet, verdict);
    }
    if verdict & KIND == PROBE {
        verdict = probe::run::<F>(packet, verdict);
    }
    verdict
}

#[inline(always)]
fn redirect(ifindex: u32) -> Action {
    helpers::redirect(ifindex);
    Action::Redirect
}
