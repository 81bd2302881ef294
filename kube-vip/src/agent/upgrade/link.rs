//! The socket between an agent and its successor, which has it as standard input. All calls block.
//!
//! A message is its length and its number of descriptors, each as 32 bits in network order, and then JSON. Each batch
//! of descriptors follows with one byte. Different versions speak this, so fields may only be added.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::{Deserialize, Serialize};

use crate::drivers::proxy::{Handover, Loads, Verdicts};
use crate::election::vrrp::Resumption;

/// Set for a successor.
pub(super) const VARIABLE: &str = "KUBE_VIP_UPGRADE";

/// How long each side waits for the other's next step. A small machine takes some seconds to verify the programs.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The kernel takes at most 253 in a message (`SCM_MAX_FD`, unix(7)).
const DESCRIPTORS_PER_BATCH: usize = 250;

const MAX_MESSAGE_BYTES: usize = 256 << 20;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Message {
    Ready {
        pid: u32,
        version: String,
    },
    Proceed {
        has_programs: bool,
    },
    TakeOver,
    State {
        vrrp: Vec<Resumption>,
        proxy: Handover,
        loads: Loads,
    },
    Serving,
    Loads(Loads),
    Verdicts(Verdicts),
    /// Why the successor exits.
    Failed(String),
}

#[derive(Clone)]
pub(crate) struct Link {
    stream: Arc<UnixStream>,
}

impl Link {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self { stream: Arc::new(stream) }
    }

    /// If an upgrade has started this process, returns the socket to the old agent. It is passed as standard input,
    /// which is then replaced by `/dev/null`. Returns `None` for an ordinary start.
    pub(crate) fn to_predecessor() -> Result<Option<Self>> {
        if std::env::var_os(VARIABLE).is_none() {
            return Ok(None);
        }

        // The old agent may have started its own program again through /proc/self/exe, which would name this process
        // "exe".
        let _ = nix::sys::prctl::set_name(c"kube-vip");

        let socket = io::stdin().as_fd().try_clone_to_owned().context(VARIABLE)?;
        nix::unistd::dup2_stdin(File::open("/dev/null")?).context(VARIABLE)?;
        Ok(Some(Self::new(socket.into())))
    }

    pub(crate) fn report_failure(&self, error: &anyhow::Error) {
        let _ = self.send(&Message::Failed(format!("{error:#}")));
    }

    pub(super) fn send(&self, message: &Message) -> Result<()> {
        self.send_with(message, &[])
    }

    /// Sends `message` and passes `descriptors` to the other process.
    ///
    /// The format is the JSON's length and the number of descriptors, each a big-endian `u32`, and then the JSON. The
    /// descriptors follow in batches, each attached to one filler byte.
    pub(super) fn send_with(&self, message: &Message, descriptors: &[OwnedFd]) -> Result<()> {
        let json = serde_json::to_vec(message)?;
        let mut bytes = Vec::new();
        bytes.extend(u32::try_from(json.len())?.to_be_bytes());
        bytes.extend(u32::try_from(descriptors.len())?.to_be_bytes());
        bytes.extend(json);

        self.stream.set_write_timeout(Some(STEP_TIMEOUT))?;
        (&*self.stream).write_all(&bytes).map_err(describe_io_error)?;

        for batch in descriptors.chunks(DESCRIPTORS_PER_BATCH) {
            self.send_descriptors(batch)?;
        }
        Ok(())
    }

    /// Passes one batch of descriptors. A control message needs data to travel with, so one filler byte is sent too.
    fn send_descriptors(&self, batch: &[OwnedFd]) -> Result<()> {
        let raw_descriptors: Vec<RawFd> = batch.iter().map(OwnedFd::as_raw_fd).collect();
        let control = [ControlMessage::ScmRights(&raw_descriptors)];
        let filler = [IoSlice::new(&[0])];

        sendmsg::<()>(self.stream.as_raw_fd(), &filler, &control, MsgFlags::MSG_NOSIGNAL, None)
            .context("failed to pass the listening sockets")?;
        Ok(())
    }

    /// Reads the next message and the descriptors that come with it. [`Message::Failed`] is returned as an error.
    pub(super) fn receive(&self, timeout: Option<Duration>) -> Result<(Message, Vec<OwnedFd>)> {
        self.stream.set_read_timeout(timeout)?;
        let json_length = self.read_u32()?;
        let descriptor_count = self.read_u32()?;
        ensure!(json_length <= MAX_MESSAGE_BYTES, "it has sent no message of kube-vip");

        let mut json = vec![0; json_length];
        (&*self.stream).read_exact(&mut json).map_err(describe_io_error)?;

        let mut descriptors = Vec::new();
        while descriptors.len() < descriptor_count {
            descriptors.extend(self.read_descriptors()?);
        }

        match serde_json::from_slice(&json).context("it has sent an unknown message")? {
            Message::Failed(reason) => bail!(reason),
            message => Ok((message, descriptors)),
        }
    }

    /// Discards what the other process sends until it closes its end. Returns `false` if it is silent for `timeout`
    /// without closing.
    pub(super) fn wait_until_closed(&self, timeout: Duration) -> bool {
        let _ = self.stream.set_read_timeout(Some(timeout));
        let result = io::copy(&mut &*self.stream, &mut io::sink());
        !result.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    fn read_u32(&self) -> Result<usize> {
        let mut bytes = [0; 4];
        (&*self.stream).read_exact(&mut bytes).map_err(describe_io_error)?;
        Ok(u32::from_be_bytes(bytes) as usize)
    }

    /// Receives one batch of descriptors, and discards the byte that carries it.
    fn read_descriptors(&self) -> Result<Vec<OwnedFd>> {
        const FAILURE: &str = "failed to receive the listening sockets; raise LimitNOFILE";

        let mut byte = [0];
        let mut parts = [IoSliceMut::new(&mut byte)];
        let mut control = nix::cmsg_space!([RawFd; DESCRIPTORS_PER_BATCH]);
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let message =
            recvmsg::<()>(self.stream.as_raw_fd(), &mut parts, Some(&mut control), flags)?;

        let Some(ControlMessageOwned::ScmRights(numbers)) =
            message.cmsgs().context(FAILURE)?.next()
        else {
            bail!(FAILURE);
        };
        // SAFETY: the kernel has just created these descriptors for this process, and nothing else knows them.
        Ok(numbers.into_iter().map(|number| unsafe { OwnedFd::from_raw_fd(number) }).collect())
    }
}

pub(super) fn unexpected() -> anyhow::Error {
    anyhow!("it has sent an unexpected message")
}

/// Rewords an I/O error on the upgrade socket as what it says about the other process.
fn describe_io_error(error: io::Error) -> anyhow::Error {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof, WouldBlock};

    match error.kind() {
        UnexpectedEof | BrokenPipe | ConnectionReset => {
            anyhow!("it has exited without giving a reason")
        }
        WouldBlock => anyhow!("it has not answered for {} s", STEP_TIMEOUT.as_secs()),
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (Link, Link) {
        let (one, other) = UnixStream::pair().unwrap();
        (Link::new(one), Link::new(other))
    }

    #[test]
    fn more_descriptors_than_one_batch_arrive_with_their_message() {
        let (sender, receiver) = pair();
        let count = DESCRIPTORS_PER_BATCH + 1;
        let files: Vec<OwnedFd> =
            (0..count).map(|_| File::open("/dev/null").unwrap().into()).collect();

        sender.send_with(&Message::TakeOver, &files).unwrap();
        sender.send(&Message::Serving).unwrap();

        assert_eq!(receiver.receive(None).unwrap().1.len(), count);
        assert!(matches!(receiver.receive(None).unwrap().0, Message::Serving));
    }

    #[test]
    fn the_first_version_of_each_message_is_understood() {
        let state = r#"{"state":{
            "vrrp":[{"id":51,"vips":["10.0.0.100"],"epoch":1,"notified":"master","readiness":"Ready",
                "endpoint":{"Ok":{"interface":2,"source":"10.0.0.1","group":"224.0.0.18"}},
                "position":{"master":{"since":{"secs":1,"nanos":0},"advertised_at":{"secs":2,"nanos":0},
                    "interval":{"secs":1,"nanos":0}}},
                "steering":{"is_drained":false,"offset":0},"results":{"check":{"Ok":null}}}],
            "proxy":{"sockets":["10.0.0.100:80"],"sessions":{"web":{
                "clients":[["10.0.0.9",["10.0.0.5",80],{"secs":9,"nanos":0}]],"last":null}}},
            "loads":{}}}"#;

        for json in [
            r#"{"ready":{"pid":7,"version":"0.2.0"}}"#,
            r#"{"proceed":{"has_programs":true}}"#,
            r#""takeOver""#,
            state,
            r#""serving""#,
            r#"{"loads":{"web":{"open":{"10.0.0.5:80":3},"queued":0}}}"#,
            r#"{"verdicts":{"web":{"10.0.0.5:80":{"share":1,"is_revoked":false}}}}"#,
            r#"{"failed":"a reason"}"#,
        ] {
            if let Err(error) = serde_json::from_str::<Message>(json) {
                panic!("{json}: {error}");
            }
        }
    }
}
