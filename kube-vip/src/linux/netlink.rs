//! An rtnetlink client, with separate connections for requests and events.
//!
//! They are separate because an event carries the sequence number of the request that caused it, and because a burst
//! of events must not displace a reply.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, StreamExt as _};
use nix::sys::socket::{setsockopt, sockopt};
use rtnetlink::packet_core::{
    DefaultNla, Emitable as _, NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_MULTIPART,
    NLM_F_REQUEST, NetlinkBuffer, NetlinkHeader, NetlinkMessage, NetlinkPayload, Nla as _,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::{AfSpecUnspec, LinkAttribute, LinkMessage, LinkXdp};
use rtnetlink::packet_route::tc::{TcHandle, TcMessage};
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::sys::{AsyncSocket as _, Socket, SocketAddr};
use rtnetlink::{MulticastGroup, proto};
use tokio::task::AbortHandle;
use tracing::debug;

use super::netlink_message::Compact;

/// The kernel answers within the system call; a longer wait means that the answer was lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The receive buffer for events, in bytes. Memory is used only while events are queued.
pub(crate) const EVENT_BUFFER: usize = 4 << 20;

/// The index of `lo` (`LOOPBACK_IFINDEX`, include/net/flow.h).
pub(crate) const LOOPBACK: u32 = 1;

/// A failed netlink request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NetlinkError {
    #[error("failed to open a netlink socket for {purpose}: {cause}")]
    Open { purpose: &'static str, cause: io::Error },
    /// The kernel returned an error.
    #[error("failed to {action}: {cause}")]
    Refused {
        /// The operation, such as "list routes".
        action: String,
        cause: io::Error,
    },
    /// The request timed out, or the connection closed.
    #[error("failed to {action}: no netlink reply from the kernel")]
    NoAnswer {
        /// The operation, such as "list routes".
        action: String,
    },
}

impl NetlinkError {
    fn no_answer(action: &str) -> Self {
        Self::NoAnswer { action: action.to_owned() }
    }

    /// The kernel's error number, if it gave one.
    pub(crate) fn errno(&self) -> Option<i32> {
        match self {
            Self::Open { cause, .. } | Self::Refused { cause, .. } => cause.raw_os_error(),
            Self::NoAnswer { .. } => None,
        }
    }
}

fn connect() -> io::Result<proto::ConnectionParts<Compact>> {
    proto::new_connection(libc::NETLINK_ROUTE).map_err(|error| match error {
        NetlinkProtoError::SocketIo(cause) => cause,
        other => io::Error::other(other),
    })
}

/// A connection for requests. It belongs to the network namespace of the thread that opens it.
pub(crate) struct Requests {
    handle: proto::ConnectionHandle<Compact>,
    task: AbortHandle,
}

/// The kernel's replies to one request.
struct Replies {
    messages: Vec<RouteNetlinkMessage>,
    /// False if a concurrent change has interrupted the dump, or some replies were lost.
    is_consistent: bool,
}

impl Requests {
    /// Opens an rtnetlink connection for requests, and spawns the task that drives it.
    pub(crate) fn open() -> Result<Self, NetlinkError> {
        let (mut connection, handle, _) =
            connect().map_err(|cause| NetlinkError::Open { purpose: "requests", cause })?;
        // Receive the final `NLMSG_DONE` or acknowledgement too. Without it, a truncated reply would look complete.
        connection.set_forward_done(true);
        connection.set_forward_ack(true);
        Ok(Self { handle, task: tokio::spawn(connection).abort_handle() })
    }

    /// Lists all objects of a kind, retrying if a concurrent change interrupts the dump. `action` names the request in
    /// errors.
    pub(crate) async fn dump(
        &self,
        action: &str,
        message: RouteNetlinkMessage,
    ) -> Result<Vec<RouteNetlinkMessage>, NetlinkError> {
        const MAX_ATTEMPTS: u32 = 5;

        for _ in 0..MAX_ATTEMPTS {
            let replies = self.exchange(action, message.clone(), NLM_F_DUMP).await?;
            if replies.is_consistent {
                return Ok(replies.messages);
            }
            debug!(action, "netlink dump was interrupted; retrying");
        }

        // The last attempt is accepted even if it is interrupted. The kernel also reports each change as an event,
        // which then corrects the result.
        Ok(self.exchange(action, message, NLM_F_DUMP).await?.messages)
    }

    /// Fetches a single object.
    pub(crate) async fn get(
        &self,
        action: &str,
        message: RouteNetlinkMessage,
    ) -> Result<Option<RouteNetlinkMessage>, NetlinkError> {
        let replies = self.exchange(action, message, 0).await?;
        Ok(replies.messages.into_iter().next())
    }

    /// Sends a change and waits for its acknowledgement. `flags` are added to `NLM_F_REQUEST | NLM_F_ACK`.
    pub(crate) async fn change(
        &self,
        action: &str,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<(), NetlinkError> {
        self.exchange(action, message, NLM_F_ACK | flags).await.map(drop)
    }

    /// Sends a netlink request to the kernel, and waits up to [`REQUEST_TIMEOUT`] for all its replies. `action` names
    /// the request in errors.
    async fn exchange(
        &self,
        action: &str,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<Replies, NetlinkError> {
        let payload = NetlinkPayload::InnerMessage(Compact(message));
        let mut request = NetlinkMessage::new(NetlinkHeader::default(), payload);
        request.header.flags = NLM_F_REQUEST | flags;

        let kernel = SocketAddr::new(0, 0);
        let replies =
            self.handle.request(request, kernel).map_err(|_| NetlinkError::no_answer(action))?;
        tokio::time::timeout(REQUEST_TIMEOUT, collect_replies(action, replies))
            .await
            .map_err(|_| NetlinkError::no_answer(action))?
    }
}

/// Removes an interface's clsact qdisc, unless that would delete another program's filters.
pub(crate) async fn delete_clsact(ifindex: u32) -> Result<(), NetlinkError> {
    let requests = Requests::open()?;
    for direction in [TcHandle::MIN_INGRESS, TcHandle::MIN_EGRESS] {
        let parent = TcHandle::new(TcHandle::CLSACT.major, direction);
        let query = RouteNetlinkMessage::GetFilter(tc_message(ifindex, parent));
        let filters = requests.dump("list the filters at clsact", query).await?;
        if !filters.is_empty() {
            return Ok(());
        }
    }

    let message = RouteNetlinkMessage::DelQdisc(tc_message(ifindex, TcHandle::CLSACT));
    requests.change("remove the clsact qdisc", message, 0).await
}

fn tc_message(ifindex: u32, parent: TcHandle) -> TcMessage {
    let mut message = TcMessage::with_index(ifindex.cast_signed());
    message.header.parent = parent;
    message
}

/// The indices of the interfaces that have an XDP program.
pub(crate) async fn links_with_xdp() -> Result<Vec<u32>, NetlinkError> {
    let query = RouteNetlinkMessage::GetLink(LinkMessage::default());
    let links = Requests::open()?.dump("list the interfaces", query).await?;

    let mut indices = Vec::new();
    for message in links {
        if let RouteNetlinkMessage::NewLink(link) = message
            && link.attributes.iter().any(is_xdp_program)
        {
            indices.push(link.header.index);
        }
    }
    Ok(indices)
}

fn is_xdp_program(attribute: &LinkAttribute) -> bool {
    let LinkAttribute::Xdp(xdp) = attribute else { return false };
    xdp.iter().any(|detail| matches!(detail, LinkXdp::ProgId(_)))
}

/// Sets an interface's `IPV4_DEVCONF_*` parameter (include/uapi/linux/ip.h). This works even if `/proc/sys` is
/// read-only, as in most containers.
pub(crate) fn set_ipv4_parameter(interface: u32, number: u16, value: u32) -> io::Result<()> {
    const IFLA_INET_CONF: u16 = 1;

    // The attributes nest like this: `IFLA_AF_SPEC`, `AF_INET`, `IFLA_INET_CONF`, and the parameter's number.
    let parameter = encode_attribute(number, value.to_ne_bytes().to_vec())?;
    let conf = encode_attribute(IFLA_INET_CONF, parameter)?;
    let ipv4_settings = AfSpecUnspec::Other(DefaultNla::new(libc::AF_INET as u16, conf));

    let mut link = LinkMessage::default();
    link.header.index = interface;
    link.attributes = vec![LinkAttribute::AfSpecUnspec(vec![ipv4_settings])];
    request_blocking(RouteNetlinkMessage::SetLink(link))
}

fn encode_attribute(kind: u16, content: Vec<u8>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    DefaultNla::new(kind, content).emit(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes)
}

/// Opens an rtnetlink socket, sends one request on it, and returns the socket for reading the reply.
///
/// This is for callers that are not async. They need not wait, because the kernel answers within the system call.
pub(super) fn send_now(message: RouteNetlinkMessage, flags: u16) -> io::Result<Socket> {
    let mut request = NetlinkMessage::from(message);
    request.header.flags = NLM_F_REQUEST | flags;

    let mut bytes = Vec::new();
    request.emit(&mut bytes).map_err(io::Error::other)?;

    let socket = Socket::new(libc::NETLINK_ROUTE)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(&bytes, 0)?;
    Ok(socket)
}

/// Runs an rtnetlink dump from code that is not async, and returns up to `limit` objects. `parse` gets each message
/// without its header, and may return `None` to skip it.
pub(crate) fn dump_now<T>(
    query: RouteNetlinkMessage,
    limit: usize,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> io::Result<Vec<T>> {
    let socket = send_now(query, NLM_F_DUMP)?;
    let mut found = Vec::new();
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut rest = &datagram[..];
        while !rest.is_empty() {
            let message = NetlinkBuffer::new(rest).map_err(io::Error::other)?;
            // An error counts as the end, because a kernel that lacks this kind of object answers with one.
            let kind = i32::from(message.message_type());
            let is_end = matches!(kind, libc::NLMSG_DONE | libc::NLMSG_ERROR);
            if is_end || found.len() == limit {
                return Ok(found);
            }

            found.extend(parse(message.payload()));
            let padded_length = message.length().next_multiple_of(4) as usize;
            rest = rest.get(padded_length..).unwrap_or_default();
        }
    }
}

/// Sends an rtnetlink request from code that is not async, and returns the kernel's error, if any.
fn request_blocking(message: RouteNetlinkMessage) -> io::Result<()> {
    let (answer, _) = send_now(message, NLM_F_ACK)?.recv_from_full()?;
    let answer = NetlinkMessage::<RouteNetlinkMessage>::deserialize(&answer);
    match answer.map_err(io::Error::other)?.payload {
        NetlinkPayload::Error(error) if error.is_ack() => Ok(()),
        NetlinkPayload::Error(error) => Err(os_error(error.code)),
        NetlinkPayload::InnerMessage(_) => Ok(()),
        _ => Err(io::Error::other("no netlink reply from the kernel")),
    }
}

/// Netlink reports an error as a negative error number.
fn os_error(code: i32) -> io::Error {
    io::Error::from_raw_os_error(code.saturating_abs())
}

/// Collects the replies to one netlink request, and notes whether they are consistent. They are not if a concurrent
/// change has interrupted the dump, or some were lost.
///
/// Fails if the kernel reports an error, or if the stream ends before the last reply. `action` names the request in the
/// error.
async fn collect_replies(
    action: &str,
    replies: impl Stream<Item = Result<NetlinkMessage<Compact>, NetlinkProtoError>>,
) -> Result<Replies, NetlinkError> {
    let mut replies = std::pin::pin!(replies);
    let mut messages = Vec::new();
    let mut is_consistent = true;
    let mut has_ended = false;

    while let Some(reply) = replies.next().await {
        // One object that cannot be parsed must not hide the others. After any other error, the stream ends.
        let reply = match reply {
            Ok(reply) => reply,
            Err(error) => {
                debug!(action, %error, "skipping a netlink reply");
                continue;
            }
        };

        is_consistent &= reply.header.flags & NLM_F_DUMP_INTR == 0;
        // A single reply is complete in itself, whereas a multipart one ends with `Done`.
        has_ended = reply.header.flags & NLM_F_MULTIPART == 0;
        match reply.payload {
            NetlinkPayload::InnerMessage(Compact(message)) => messages.push(message),
            NetlinkPayload::Error(error) if !error.is_ack() => {
                let cause = os_error(error.code);
                return Err(NetlinkError::Refused { action: action.to_owned(), cause });
            }
            NetlinkPayload::Done(_) => has_ended = true,
            NetlinkPayload::Overrun(_) => is_consistent = false,
            _ => {}
        }
    }

    if has_ended {
        Ok(Replies { messages, is_consistent })
    } else {
        Err(NetlinkError::no_answer(action))
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A netlink notification.
#[derive(Debug)]
pub(crate) enum Event {
    Message(RouteNetlinkMessage),
    /// The receive buffer overflowed, so the caller must dump the state again.
    Lost,
}

/// A subscription to netlink multicast groups.
pub(crate) struct Events {
    messages: proto::NetlinkUnsolicitedStream<Compact>,
    task: AbortHandle,
}

impl Events {
    /// Subscribes to `groups`, with a receive buffer of `buffer` bytes.
    pub(crate) fn open(groups: &[MulticastGroup], buffer: usize) -> Result<Self, NetlinkError> {
        Self::subscribe(groups, buffer)
            .map_err(|cause| NetlinkError::Open { purpose: "events", cause })
    }

    /// Opens an rtnetlink connection that receives the events of `groups`, and spawns the task that drives it. `buffer`
    /// is the desired size of the receive buffer in bytes.
    fn subscribe(groups: &[MulticastGroup], buffer: usize) -> io::Result<Self> {
        let (connection, _, messages) = connect()?;
        let socket = connection.socket_ref().socket_ref();
        socket.bind_auto()?;
        for group in groups {
            socket.add_membership(*group as u32)?;
        }

        // The first call is capped at `net.core.rmem_max`. The second is not, but needs `CAP_NET_ADMIN`. A smaller
        // buffer is acceptable, so failures are ignored.
        let _ = setsockopt(socket, sockopt::RcvBuf, &buffer);
        let _ = setsockopt(socket, sockopt::RcvBufForce, &buffer);

        Ok(Self { messages, task: tokio::spawn(connection).abort_handle() })
    }

    /// The next event; `None` when the connection has ended.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        loop {
            let (message, _sender) = self.messages.next().await?.ok()?;
            match message.payload {
                NetlinkPayload::InnerMessage(Compact(message)) => {
                    return Some(Event::Message(message));
                }
                NetlinkPayload::Overrun(_) => return Some(Event::Lost),
                _ => {}
            }
        }
    }

    /// Simulates a socket failure.
    #[cfg(test)]
    pub(crate) fn kill(&self) {
        self.task.abort();
    }

    /// Returns a queued event without waiting.
    pub(crate) fn try_next(&mut self) -> Option<Event> {
        self.next().now_or_never().flatten()
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns the interface's own address from a netlink address message. `IFA_LOCAL` is preferred, because on a
/// point-to-point link `IFA_ADDRESS` is the peer's address (`include/uapi/linux/if_addr.h`).
pub(crate) fn local_address(message: &AddressMessage) -> Option<IpAddr> {
    let mut fallback = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(address) => return Some(*address),
            AddressAttribute::Address(address) => fallback = Some(*address),
            _ => {}
        }
    }
    fallback
}
