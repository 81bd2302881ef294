//! Leaves the translation of a flow to netfilter, so that the host's firewall sees the address that the client used.
//!
//! The backend is selected as usual. A packet that may start a conntrack entry gets its [`label`], which the agent's
//! DNAT rule looks up.

use kube_vip_common::backend::{DOWN, IN_USE};
use kube_vip_common::frontend::THROUGH_NETFILTER;
use kube_vip_common::settings::USES_NETFILTER;
use kube_vip_common::stats::Reason;
use kube_vip_common::{label, mark};
use network_types::eth::EthHdr;

use super::create_flow::{backend_id, reopen};
use super::{Action, BackendChoice, OVERWRITE, Verdict, is_for_other_host, transport};
use crate::family::{Family, Record as _, protocol};
use crate::hook::{Hook, Raw};
use crate::maps::{self, BACKENDS, Entries as _, SETTINGS};
use crate::packet::{Packet, frame_length};
use crate::{count, flow_cache, handshake, record};

stage!(run[netfilter4, netfilter6, tc_netfilter4, tc_netfilter6] = chosen(handle));

#[inline(always)]
pub(super) fn is_in_use() -> bool {
    SETTINGS.get(0).is_some_and(|settings| settings.flags & USES_NETFILTER != 0)
}

/// Handles the first packet of a flow whose address translation is left to netfilter. The packet gets a label that
/// tells the agent's DNAT rule which backend was chosen, and is then recorded and passed to the kernel.
///
/// If the frontend does not use netfilter, the verdict continues with `create_flow`, which keeps the source port.
/// `None` drops the packet.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, choice: BackendChoice) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = transport::headers::<F>(packet)?;
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);

    let id = choice.slot.backend();
    let label = label_for::<F>(&flow, id);
    // A label of 0 means that the frontend does not use netfilter. A frame for another host's MAC address goes to
    // `create_flow` too, which drops it.
    if label == 0 || is_for_other_host(ctx, ethernet) {
        return Some(Verdict::create_flow(choice, Verdict::KEEP_PORT));
    }

    attach_label(ctx, ethernet, label);
    if choice.is_from_peer() {
        // Replace the reserved TTL with which the peer has marked the packet.
        F::set_ttl(ctx, ip, mark::delivered(F::ttl(ip)));
        count::reason(Reason::DeliveredForPeer);
    }
    count::sent(ctx, id, frame_length(ctx, F::total_length(ip)));

    let mut flow_record = new_flow_record::<F>(&flow, id, label);
    if record_flow::<F>(&flow, &mut flow_record).is_none() {
        count::reason(Reason::FlowTableFull);
        return None;
    }
    Some(Verdict::done(Action::Pass))
}

/// Records a new flow as half-open, and counts its handshake. Returns `None` if an insert fails.
///
/// Netfilter translates this flow's addresses, so the programs only see the frontend's. Both directions therefore get
/// the same `flow_record`, and the reply tuple cannot collide with another flow's.
#[inline(always)]
pub(super) fn record_flow<F: Family>(
    flow: &F::Tuple,
    flow_record: &mut F::FlowRecord,
) -> Option<()> {
    let (client, _, ports) = F::tuple_parts(flow);
    let id = backend_id::<F>(flow_record);
    let reply = &record::reply_tuple::<F>(client, ports, flow_record);

    if let Some(established) = maps::get_mut(F::flows(), flow) {
        // An unexpected SYN must not break an established connection to the same backend, which decides which of them
        // is valid (RFC 5961 §4). So the records stay, and only lose their closing and idle state.
        if ports.protocol != protocol::UDP
            && F::record_parts(established) == F::record_parts(flow_record)
        {
            reopen::<F>(established);
            handshake::count(id, handshake::OPENED);
            return Some(());
        }

        // Otherwise the new flow replaces the established one.
        record::remove_flow::<F>(flow);
    }
    // An established reply record of an earlier flow would hide the new half-open one.
    let _ = F::replies().remove(reply);

    match maps::get(F::half_open_table(), reply) {
        // A half-open record for the same backend means that the client has repeated its first packet.
        Some(earlier) if backend_id::<F>(earlier) == id => {
            handshake::count(id, handshake::events_of_repeated_syn(earlier.flags()));
        }
        _ => {
            let reply_record = &*flow_record;
            F::half_open_table().insert(reply, reply_record, OVERWRITE).ok()?;
            handshake::count(id, handshake::OPENED);
        }
    }

    if ports.protocol == protocol::UDP {
        // The idle timeout of a UDP flow starts here.
        *flow_record.timestamp_mut() = maps::clock();
    } else {
        // The NAT entry of an earlier connection from the same port would capture the handshake's last ACK.
        F::nat_remove(flow);
    }

    // Tell the flow cache that this handshake's record is in the half-open table.
    flow_cache::mark_handshake_in_table::<F>(flow);
    F::half_open_table().insert(flow, flow_record, OVERWRITE).ok()
}

/// Returns the label, a hash of backend `id`, that tells netfilter's DNAT rule where to send a new flow. Returns 0 if
/// the flow's frontend does not use netfilter.
#[inline(always)]
pub(crate) fn label_for<F: Family>(flow: &F::Tuple, id: u32) -> u32 {
    let (_, vip, ports) = F::tuple_parts(flow);
    let [key_high, key_low, key_port] = F::frontend_key(vip, ports);
    new_flow_label(key_high, key_low, key_port, id)
}

/// Builds the record of a flow that netfilter translates to backend `id`. It holds the frontend's own address, so the
/// programs leave the packets unchanged. Some bits of the backend's `label` show later whether that id has been reused.
#[inline(always)]
pub(crate) fn new_flow_record<F: Family>(flow: &F::Tuple, id: u32, label: u32) -> F::FlowRecord {
    let (_, vip, ports) = F::tuple_parts(flow);
    let mut flow_record = F::new_record(vip, ports.destination, id);
    *flow_record.flags_mut() = label::to_flags(label);
    flow_record
}

/// Returns the label of a flow that netfilter translates, given its record. Returns 0 if its backend is out of service.
#[inline(always)]
pub(super) fn label_of<F: Family>(flow_record: &F::FlowRecord) -> u32 {
    let (_, _, id) = F::record_parts(flow_record);
    recorded_label(id, flow_record.flags().into())
}

/// Puts a backend's `label` where netfilter's DNAT rule reads it: into the packet's priority at TC, and into the source
/// MAC address at XDP, which has no such field.
#[inline(always)]
pub(super) fn attach_label(ctx: impl Hook, ethernet: &mut EthHdr, label: u32) {
    match ctx.raw() {
        Raw::Xdp(_) => ethernet.src_addr = label::to_mac(label),
        // SAFETY: the context is valid for the program's whole run, and TC may write this field.
        Raw::Tc(skb) => unsafe { (&raw mut (*skb).priority).write_volatile(label) },
    }
}

/// Returns the label that selects backend `id` in netfilter's DNAT rule, or 0 if the frontend does not use netfilter.
/// The first three arguments are the frontend's key. As a global function it is verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn new_flow_label(key_high: u64, key_low: u64, key_port: u64, id: u32) -> u32 {
    let frontend = maps::frontend([key_high, key_low, key_port]);
    if frontend.is_none_or(|frontend| frontend.flags & THROUGH_NETFILTER == 0) {
        return 0;
    }
    BACKENDS.get(id).map_or(0, |backend| label::of(&backend.address, backend.port))
}

/// Returns the label of an existing flow's backend `id`: a hash of its address and port, by which netfilter's DNAT rule
/// selects it. Returns 0 if that backend is gone or down.
///
/// The flow record's `flags` keep a few bits of the label. If those differ, the id has been reused, and the result is 0
/// too.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn recorded_label(id: u32, flags: u32) -> u32 {
    let Some(backend) = BACKENDS.get(id) else { return 0 };
    if backend.flags & (IN_USE | DOWN) != IN_USE {
        return 0;
    }

    let label = label::of(&backend.address, backend.port);
    if label::matches_flags(label, flags as u16) { label } else { 0 }
}
