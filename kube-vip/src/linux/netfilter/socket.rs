//! Sends requests over a netfilter netlink socket.

use std::io;

use nix::sys::socket::{
    setsockopt,
    sockopt::{SndBuf, SndBufForce},
};
use rtnetlink::sys::Socket;

use super::{Batch, Table};

/// The bytes read of each acknowledgement. The rest only echoes the request.
const ACK_LENGTH: usize = 64;
/// The error number in an acknowledgement.
const ACKNOWLEDGED: i32 = 0;
/// The send buffer size, which limits a batch. A thousand load balancers need 2 MB.
const MAX_BATCH_BYTES: usize = 16 << 20;

/// A netfilter socket in the network namespace of the thread that opens it.
pub(crate) struct Filter {
    pub(super) socket: Socket,
}

/// A failed netfilter request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NetfilterError {
    /// A socket operation failed.
    #[error("failed to communicate with nftables: {0}")]
    Socket(io::Error),
    /// The kernel applied none of the batch.
    #[error("nftables rejected the request: {0}")]
    Refused(io::Error),
}

impl NetfilterError {
    /// Converts the negative error number in a netlink reply.
    fn refused(code: i32) -> Self {
        Self::Refused(io::Error::from_raw_os_error(code.saturating_abs()))
    }

    /// The kernel's error number.
    pub(crate) fn errno(&self) -> Option<i32> {
        let (Self::Socket(error) | Self::Refused(error)) = self;
        error.raw_os_error()
    }
}

impl Filter {
    /// Opens the socket. Requests need `CAP_NET_ADMIN`.
    pub(crate) fn open() -> Result<Self, NetfilterError> {
        let socket = Socket::new(libc::NETLINK_NETFILTER).map_err(NetfilterError::Socket)?;
        socket.bind_auto().map_err(NetfilterError::Socket)?;

        // A batch is one datagram, so it needs a large send buffer. Forcing that fails in a user namespace, where the
        // buffer can only be raised to `net.core.wmem_max`.
        if setsockopt(&socket, SndBufForce, &MAX_BATCH_BYTES).is_err() {
            let _ = setsockopt(&socket, SndBuf, &MAX_BATCH_BYTES);
        }
        Ok(Self { socket })
    }

    /// Opens the socket, and tests it with a harmless query. Returns `None` on a kernel without nftables.
    pub(crate) fn open_if_supported() -> Result<Option<Self>, NetfilterError> {
        const UNSUPPORTED: [i32; 3] = [libc::EPROTONOSUPPORT, libc::EOPNOTSUPP, libc::EINVAL];

        match Self::open().and_then(|filter| filter.generation().map(|_| filter)) {
            Ok(filter) => Ok(Some(filter)),
            Err(error) if error.errno().is_some_and(|errno| UNSUPPORTED.contains(&errno)) => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Commits a batch atomically, and waits for the result.
    pub(crate) fn change(&self, batch: Batch) -> Result<(), NetfilterError> {
        self.send(&batch.finish())
    }

    /// Whether a table exists. This is faster than a failing batch, which waits for an RCU grace period.
    pub(crate) fn has(&self, table: Table<'_>) -> Result<bool, NetfilterError> {
        /// The errors which mean that the table does not exist, or that the kernel lacks its family or nftables.
        const ABSENT: [i32; 4] = [libc::ENOENT, libc::EOPNOTSUPP, libc::EAFNOSUPPORT, libc::EINVAL];

        match self.send(&Batch::query(table)) {
            Ok(()) => Ok(true),
            Err(error) if error.errno().is_some_and(|errno| ABSENT.contains(&errno)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes those of `tables` that exist, in order and each in a transaction of its own. Returns whether there were
    /// any.
    pub(crate) fn delete_existing_tables<'n>(
        &self,
        tables: impl IntoIterator<Item = Table<'n>>,
    ) -> Result<bool, NetfilterError> {
        let mut has_deleted = false;
        for table in tables {
            if self.has(table)? {
                let mut batch = Batch::new();
                batch.delete_table(table);
                self.change(batch)?;
                has_deleted = true;
            }
        }
        Ok(has_deleted)
    }

    /// Sends a netlink `query`, and calls `each` with the attributes of every object in the reply. The reply ends with
    /// `NLMSG_DONE`, an acknowledgement or an error, and comes in datagrams of up to `max_datagram` bytes.
    pub(super) fn dump(
        &self,
        query: &[u8],
        max_datagram: usize,
        mut each: impl FnMut(&[u8]),
    ) -> Result<(), NetfilterError> {
        /// The size of `struct nlmsghdr` and `struct nfgenmsg`.
        const HEADERS_LEN: usize = 20;

        self.socket.send(query, 0).map_err(NetfilterError::Socket)?;

        let mut buffer = vec![0; max_datagram];
        loop {
            let received = self.socket.recv(&mut buffer, 0).map_err(NetfilterError::Socket)?;
            for message in split_messages(&buffer[..received]) {
                match error_code(message) {
                    Some(ACKNOWLEDGED) => return Ok(()),
                    Some(code) => return Err(NetfilterError::refused(code)),
                    None if is_end_of_dump(message) => return Ok(()),
                    None => each(message.get(HEADERS_LEN..).unwrap_or_default()),
                }
            }
        }
    }

    /// Sends messages and reads all replies. Fails with the kernel's first error, or without an acknowledgement.
    pub(super) fn send(&self, messages: &[u8]) -> Result<(), NetfilterError> {
        self.socket.send(messages, 0).map_err(NetfilterError::Socket)?;

        // The kernel handles the request within `send`, so all replies are already queued.
        let mut is_acknowledged = false;
        let mut first_error = None;
        loop {
            let mut answer = [0; ACK_LENGTH];
            let received = match self.socket.recv(&mut answer, libc::MSG_DONTWAIT) {
                Ok(received) => received,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(NetfilterError::Socket(error)),
            };

            match error_code(&answer[..received]) {
                Some(ACKNOWLEDGED) => is_acknowledged = true,
                // Later errors may result from the first.
                Some(code) => first_error = first_error.or(Some(code)),
                None => {}
            }
        }

        if let Some(code) = first_error {
            return Err(NetfilterError::refused(code));
        }
        if !is_acknowledged {
            return Err(NetfilterError::Socket(io::ErrorKind::UnexpectedEof.into()));
        }
        Ok(())
    }
}

/// Iterates over the netlink messages in a datagram. Each begins with its 32-bit length, and is padded to four bytes.
fn split_messages(datagram: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = datagram;
    std::iter::from_fn(move || {
        // The minimum keeps a malformed length of 0 from stalling the iteration.
        let length = (u32::from_ne_bytes(*rest.first_chunk()?) as usize).max(4);
        let message = rest.get(..length).unwrap_or(rest);
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// Whether a netlink message has the type `NLMSG_DONE`, which ends a dump.
fn is_end_of_dump(message: &[u8]) -> bool {
    // `nlmsg_type` is at offset 4 of `struct nlmsghdr`.
    let type_bytes = message.get(4..6);
    let kind = type_bytes.and_then(|bytes| bytes.try_into().ok()).map(u16::from_ne_bytes);
    kind.is_some_and(|kind| i32::from(kind) == libc::NLMSG_DONE)
}

/// Returns the error number of a netlink `NLMSG_ERROR` message, which is 0 for an acknowledgement. Returns `None` for
/// any other message.
fn error_code(answer: &[u8]) -> Option<i32> {
    // The type is at offset 4 of `struct nlmsghdr`, and the error number follows that 16-byte header.
    let kind = u16::from_ne_bytes(answer.get(4..6)?.try_into().ok()?);
    let code = i32::from_ne_bytes(answer.get(16..20)?.try_into().ok()?);
    (i32::from(kind) == libc::NLMSG_ERROR).then_some(code)
}
