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
/// The send buffer size, which limits a batch. A thousand load balancers need 2 MB.
const MAX_BATCH_BYTES: usize = 16 << 20;

/// A netfilter socket in the network namespace of the thread that opens it.
pub(crate) struct Filter(pub(super) Socket);

/// A failed netfilter request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NetfilterError {
    /// A socket operation failed.
    #[error("failed to communicate with nftables: {0}")]
    Reach(io::Error),
    /// The kernel applied none of the batch.
    #[error("nftables rejected the request: {0}")]
    Refused(io::Error),
}

impl NetfilterError {
    /// The kernel's error number.
    pub(crate) fn errno(&self) -> Option<i32> {
        let (Self::Reach(error) | Self::Refused(error)) = self;
        error.raw_os_error()
    }
}

impl Filter {
    /// Opens the socket. Requests need `CAP_NET_ADMIN`.
    pub(crate) fn open() -> Result<Self, NetfilterError> {
        let socket = Socket::new(libc::NETLINK_NETFILTER).map_err(NetfilterError::Reach)?;
        socket.bind_auto().map_err(NetfilterError::Reach)?;

        // A batch is one datagram, so it needs a large send buffer. Forcing that fails in a user namespace, where the
        // buffer can only be raised to `net.core.wmem_max`.
        if setsockopt(&socket, SndBufForce, &MAX_BATCH_BYTES).is_err() {
            let _ = setsockopt(&socket, SndBuf, &MAX_BATCH_BYTES);
        }
        Ok(Self(socket))
    }

    /// `None` on a kernel without nftables.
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
        match self.send(&Batch::query(table)) {
            Ok(()) => Ok(true),
            // The table does not exist, or the kernel lacks its family or nftables.
            Err(error)
                if matches!(
                    error.errno(),
                    Some(libc::ENOENT | libc::EOPNOTSUPP | libc::EAFNOSUPPORT | libc::EINVAL)
                ) =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Runs a dump whose datagrams have up to `longest` bytes. `each` receives the attributes of each entry.
    pub(super) fn dump(
        &self,
        query: &[u8],
        longest: usize,
        mut each: impl FnMut(&[u8]),
    ) -> Result<(), NetfilterError> {
        /// `struct nlmsghdr` and `struct nfgenmsg`.
        const HEADERS: usize = 20;

        self.0.send(query, 0).map_err(NetfilterError::Reach)?;

        let mut buffer = vec![0; longest];
        loop {
            let received = self.0.recv(&mut buffer, 0).map_err(NetfilterError::Reach)?;

            let mut rest = &buffer[..received];
            while let Some(length_bytes) = rest.first_chunk() {
                // The minimum keeps a malformed length of 0 from stalling the loop.
                let length = (u32::from_ne_bytes(*length_bytes) as usize).max(4);
                let message = rest.get(..length).unwrap_or(rest);
                match error_code(message) {
                    Some(0) => return Ok(()),
                    Some(code) => {
                        let error = io::Error::from_raw_os_error(code.saturating_abs());
                        return Err(NetfilterError::Refused(error));
                    }
                    None if is_end(message) => return Ok(()),
                    None => each(message.get(HEADERS..).unwrap_or_default()),
                }
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }

    /// Sends messages and reads all replies. Fails with the kernel's first error, or without an acknowledgement.
    pub(super) fn send(&self, messages: &[u8]) -> Result<(), NetfilterError> {
        self.0.send(messages, 0).map_err(NetfilterError::Reach)?;

        // The kernel handles the request within `send`, so all replies are already queued.
        let mut is_acknowledged = false;
        let mut first_error = None;
        loop {
            let mut answer = [0; ACK_LENGTH];
            let received = match self.0.recv(&mut answer, libc::MSG_DONTWAIT) {
                Ok(received) => received,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(NetfilterError::Reach(error)),
            };

            match error_code(&answer[..received]) {
                Some(0) => is_acknowledged = true,
                // Later errors may result from the first.
                Some(code) => first_error = first_error.or(Some(code)),
                None => {}
            }
        }

        if let Some(code) = first_error {
            let error = io::Error::from_raw_os_error(code.saturating_abs());
            return Err(NetfilterError::Refused(error));
        }
        if !is_acknowledged {
            return Err(NetfilterError::Reach(io::ErrorKind::UnexpectedEof.into()));
        }
        Ok(())
    }
}

/// Whether the message ends a dump.
fn is_end(message: &[u8]) -> bool {
    let kind = message.get(4..6).and_then(|kind| kind.try_into().ok()).map(u16::from_ne_bytes);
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
