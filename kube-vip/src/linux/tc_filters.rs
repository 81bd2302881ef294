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
    query.header.parent = TcHandle::new(TcHandle::CLSACT.major, minor);
    dump_now(RouteNetlinkMessage::GetFilter(query), usize::MAX, parse)
}

/// Whether the interface has an `ingress` qdisc instead of `clsact`. That would run the filters of both directions at
/// ingress (`net/sched/sch_ingress.c`, `ingress_tcf_block`).
pub(crate) fn has_ingress_qdisc(ifindex: u32) -> bool {
    let query = RouteNetlinkMessage::GetQdisc(TcMessage::default());
    let found = dump_now(query, 1, |payload| is_ingress_qdisc(payload, ifindex).then_some(()));
    found.is_ok_and(|found| !found.is_empty())
}

/// Whether a qdisc message describes an `ingress` qdisc on this interface.
fn is_ingress_qdisc(payload: &[u8], ifindex: u32) -> bool {
    // The message has the five 32-bit words of `struct tcmsg`, and then `TCA_KIND`: a header word and the name.
    let (words, _) = payload.as_chunks::<4>();
    let Some(([_family, index, _handle, _parent, _info, _kind_header], kind)) =
        words.split_first_chunk()
    else {
        return false;
    };
    u32::from_ne_bytes(*index) == ifindex && kind.as_flattened().starts_with(b"ingress\0")
}

/// Parses a netlink message that describes a TC filter.
///
/// It decodes only `struct tcmsg` (include/uapi/linux/rtnetlink.h), so that unknown options cannot hide a filter.
/// kube-vip's own filters are recognised by their program's name anywhere in the message.
fn parse(payload: &[u8]) -> Option<Filter> {
    let (words, _) = payload.as_chunks();
    let [_family, _ifindex, handle, _parent, info] = words.first_chunk()?.map(u32::from_ne_bytes);
    let is_kube_vip = payload.windows(NAME.len()).any(|window| window == NAME);
    // The lower half of `info` is the protocol.
    let priority = (info >> 16) as u16;

    // Besides its filters, each priority is listed once without a handle.
    (handle != 0).then_some(Filter { priority, handle, is_kube_vip })
}
