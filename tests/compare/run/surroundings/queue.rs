//! Saturates a node's link, so that the lowest band of its `pfifo_fast` is never served.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, TIMEOUT, eventually};
use serde_json::Value;

const QDISCS: &str = "
    tc qdisc add dev eth0 root handle 1: tbf rate 20mbit burst 16kb latency 1s
    tc qdisc add dev eth0 parent 1:1 pfifo_fast";

const DISCARD_PORT: u16 = 9;

/// The upload ends when this is dropped.
pub(super) struct FullQueue {
    _stop: Sender<()>,
}

impl FullQueue {
    pub(super) fn start(node: &Host, sink: &Host) -> Result<Self> {
        node.shell(QDISCS)?;

        let socket = node.in_net(|| Ok(UdpSocket::bind((node.v4(), 0))?))?;
        let destination = SocketAddr::from((sink.v4(), DISCARD_PORT));
        let (stop, stopped) = channel();
        thread::spawn(move || upload(&socket, destination, &stopped));

        eventually(TIMEOUT, "a backlog", || {
            let queues = node.shell("tc -s -j qdisc show dev eth0 parent 1:1")?;
            let queues: Value = serde_json::from_str(&queues)?;
            ensure!(queues[0]["qlen"].as_u64() > Some(40), "{queues}");
            Ok(())
        })?;
        Ok(Self { _stop: stop })
    }
}

/// The send buffer limits the backlog, so the reference's packets are delayed but not dropped.
fn upload(socket: &UdpSocket, destination: SocketAddr, stopped: &Receiver<()>) {
    // While the node is unplugged, sending fails or does not block.
    while stopped.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
        for _ in 0..30 {
            let _ = socket.send_to(&[0; 1400], destination);
        }
    }
}
