//! Lists the filters at an interface's clsact qdisc.

use std::io;

use rtnetlink::packet_core::{NLM_F_DUMP, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::tc::{TcHandle, TcMessage};

use super::netlink::send_now;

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
    dump(RouteNetlinkMessage::GetTrafficFilter(query), parse)
}

/// Whether an `ingress` qdisc has clsact's place. It runs the filters of both directions at ingress
/// (`net/sched/sch_ingress.c`, `ingress_tcf_block`).
pub(crate) fn has_ingress_qdisc(ifindex: u32) -> bool {
    // `TCA_KIND` is the first attribute.
    let is_ingress = |payload: &[u8]| {
        let ([_, index, _, _, _, _], kind) = payload.as_chunks().0.split_first_chunk()?;
        let is_ours = u32::from_ne_bytes(*index) == ifindex;
        (is_ours && kind.as_flattened().starts_with(b"ingress\0")).then_some(())
    };
    let query = RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default());
    dump(query, is_ingress).is_ok_and(|found| !found.is_empty())
}

fn dump<T>(query: RouteNetlinkMessage, parse: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    let socket = send_now(query, NLM_F_DUMP)?;
    let mut found = Vec::new();
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut rest = &datagram[..];
        while !rest.is_empty() {
            let message = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            match message.message_type() {
                // A kernel without traffic control answers with an error.
                NLMSG_DONE | NLMSG_ERROR => return Ok(found),
                _ => found.extend(parse(message.payload())),
            }
            rest = rest.get(message.length().next_multiple_of(4) as usize..).unwrap_or_default();
        }
    }
}

/// Reads only `struct tcmsg` (include/uapi/linux/rtnetlink.h), so that unknown options cannot hide a filter.
fn parse(payload: &[u8]) -> Option<Filter> {
    let [_, _, handle, _, info] = payload.as_chunks().0.first_chunk()?.map(u32::from_ne_bytes);
    let is_kube_vip = payload.windows(NAME.len()).any(|it| it == NAME);
    // Each priority is listed once without a handle.
    (handle != 0).then_some(Filter { priority: (info >> 16) as u16, handle, is_kube_vip })
}
