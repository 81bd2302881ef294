//! Lists the filters at an interface's clsact qdisc.

use std::io;

use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::tc::{TcHandle, TcMessage};

use super::netlink::dump_now;

/// The prefix of our programs' names, which a BPF filter carries in `TCA_BPF_NAME`.
const NAME: &[u8] = b"kube_vip_";

/// A filter of any kind.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) priority: u16,
    pub(crate) handle: u32,
    /// It runs a program of any kube-vip instance.
    pub(crate) is_kube_vip: bool,
}

/// The filters of one direction in the order in which they run; none if there is no such qdisc.
pub(crate) fn list(ifindex: u32, ingress: bool) -> io::Result<Vec<Filter>> {
    let mut query = TcMessage::with_index(ifindex.cast_signed());
    let minor = if ingress { TcHandle::MIN_INGRESS } else { TcHandle::MIN_EGRESS };
    query.header.parent = TcHandle { major: TcHandle::CLSACT.major, minor };
    dump_now(RouteNetlinkMessage::GetTrafficFilter(query), usize::MAX, parse)
}

/// Whether an `ingress` qdisc has clsact's place. It runs the filters of both directions at ingress
/// (`net/sched/sch_ingress.c`, `ingress_tcf_block`).
pub(crate) fn has_ingress_qdisc(ifindex: u32) -> bool {
    let query = RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default());
    let found = dump_now(query, 1, |payload| is_ingress_qdisc(payload, ifindex).then_some(()));
    found.is_ok_and(|found| !found.is_empty())
}

fn is_ingress_qdisc(payload: &[u8], ifindex: u32) -> bool {
    let (words, _) = payload.as_chunks();
    // `TCA_KIND` is the first attribute.
    let Some(([_, index, _, _, _, _], kind)) = words.split_first_chunk() else { return false };
    u32::from_ne_bytes(*index) == ifindex && kind.as_flattened().starts_with(b"ingress\0")
}

/// Reads only `struct tcmsg` (include/uapi/linux/rtnetlink.h), so that unknown options cannot hide a filter.
fn parse(payload: &[u8]) -> Option<Filter> {
    let (words, _) = payload.as_chunks();
    let [_, _, handle, _, info] = words.first_chunk()?.map(u32::from_ne_bytes);
    let is_kube_vip = payload.windows(NAME.len()).any(|window| window == NAME);
    // Each priority is listed once without a handle.
    (handle != 0).then_some(Filter { priority: (info >> 16) as u16, handle, is_kube_vip })
}
