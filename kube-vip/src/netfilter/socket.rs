//! The way to the kernel's packet filter.

use std::io;

use nix::sys::socket::{setsockopt, sockopt::SndBufForce};
use rtnetlink::sys::Socket;

use super::{Batch, Table};

/// `NETLINK_NETFILTER`.
const NETFILTER: isize = 12;
/// An acknowledgement repeats the message that it is about; only what stands before that is read.
const ANSWER: usize = 64;
/// Bytes of a batch; a thousand load balancers take two million.
const LONGEST: usize = 16 << 20;

/// The packet filter of the network namespace of the thread that opens it.
pub(crate) struct Filter(Socket);

/// The packet filter is not as it should be.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilterError {
    /// No way to it.
    #[error("cannot reach nf_tables: {0}")]
    Reach(io::Error),
    /// Nothing of the batch was done.
    #[error("nf_tables refuses: {0}")]
    Refused(io::Error),
}

impl FilterError {
    /// The kernel's error number.
    pub(crate) fn errno(&self) -> Option<i32> {
        let (Self::Reach(error) | Self::Refused(error)) = self;
        error.raw_os_error()
    }
}

impl Filter {
    /// Needs `CAP_NET_ADMIN` to be of use.
    pub(crate) fn open() -> Result<Self, FilterError> {
        let mut socket = Socket::new(NETFILTER).map_err(FilterError::Reach)?;
        socket.bind_auto().map_err(FilterError::Reach)?;
        // A batch travels as one datagram. Where it may not be as long, the kernel says so later.
        let _ = setsockopt(&socket, SndBufForce, &LONGEST);
        Ok(Self(socket))
    }

    /// Does everything in the batch at one moment, or nothing. Returns when it is done.
    pub(crate) fn change(&self, batch: Batch) -> Result<(), FilterError> {
        self.send(&batch.finish())
    }

    /// Whether there is such a table. A batch that fails takes longer: the kernel waits for all its
    /// readers.
    pub(crate) fn has(&self, table: Table<'_>) -> Result<bool, FilterError> {
        match self.send(&Batch::question(table)) {
            Ok(()) => Ok(true),
            // No such table, or no such family in this kernel, or no packet filter.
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

    /// Asks for a list, of which each answer has parts of up to `longest` bytes. `each` gets what stands
    /// behind the headers of an entry.
    pub(super) fn dump(
        &self,
        question: &[u8],
        longest: usize,
        mut each: impl FnMut(&[u8]),
    ) -> Result<(), FilterError> {
        /// `struct nlmsghdr` and `struct nfgenmsg`.
        const HEADERS: usize = 20;
        self.0.send(question, 0).map_err(FilterError::Reach)?;
        loop {
            let mut part = Vec::with_capacity(longest);
            self.0.recv(&mut part, 0).map_err(FilterError::Reach)?;
            let mut rest = &part[..];
            while let Some(length) = rest.first_chunk().map(|it| u32::from_ne_bytes(*it) as usize) {
                let message = rest.get(..length.max(4)).unwrap_or(rest);
                match refusal(message) {
                    Some(0) => return Ok(()),
                    Some(code) => {
                        let error = io::Error::from_raw_os_error(code.saturating_abs());
                        return Err(FilterError::Refused(error));
                    }
                    None if is_end(message) => return Ok(()),
                    None => each(message.get(HEADERS..).unwrap_or_default()),
                }
                rest = rest.get(length.max(4).next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }

    pub(super) fn send(&self, messages: &[u8]) -> Result<(), FilterError> {
        self.0.send(messages, 0).map_err(FilterError::Reach)?;
        // The kernel has done it by now, and all answers wait.
        let mut result = Err(FilterError::Reach(io::ErrorKind::UnexpectedEof.into()));
        loop {
            let mut answer = Vec::with_capacity(ANSWER);
            match self.0.recv(&mut answer, libc::MSG_DONTWAIT) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return result,
                Err(error) => return Err(FilterError::Reach(error)),
            }
            match refusal(&answer) {
                Some(0) if matches!(result, Err(FilterError::Reach(_))) => result = Ok(()),
                // Later ones may be its consequences.
                Some(code) if code != 0 && !matches!(result, Err(FilterError::Refused(_))) => {
                    let error = io::Error::from_raw_os_error(code.saturating_abs());
                    result = Err(FilterError::Refused(error));
                }
                _ => {}
            }
        }
    }
}

/// Whether a list ends here.
fn is_end(message: &[u8]) -> bool {
    let kind = message.get(4..6).and_then(|kind| kind.try_into().ok()).map(u16::from_ne_bytes);
    kind.is_some_and(|kind| i32::from(kind) == libc::NLMSG_DONE)
}

/// The error number in an answer, 0 in an acknowledgement.
fn refusal(answer: &[u8]) -> Option<i32> {
    let kind = u16::from_ne_bytes(answer.get(4..6)?.try_into().ok()?);
    let code = i32::from_ne_bytes(answer.get(16..20)?.try_into().ok()?);
    (i32::from(kind) == libc::NLMSG_ERROR).then_some(code)
}
