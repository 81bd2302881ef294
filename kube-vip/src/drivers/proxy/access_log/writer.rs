//! Writes the lines on a thread of its own, so that a slow reader stalls no traffic.

use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::thread;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::{Condvar, Mutex};
use tracing::warn;

/// Lines beyond this are dropped and counted.
const MAX_PENDING_BYTES: usize = 4 << 20;

/// Lines are collected for this long, which saves system calls.
const BATCH_TIME: Duration = Duration::from_millis(20);

const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: Mutex<Queue> = Mutex::new(Queue {
    pending: Vec::new(),
    dropped: 0,
    has_thread: false,
    has_unwritten_lines: false,
});

/// Signalled when there is something to write, and when all is written.
static CHANGED: Condvar = Condvar::new();

struct Queue {
    pending: Vec<u8>,
    dropped: u64,
    has_thread: bool,
    /// Lines are pending or being written.
    has_unwritten_lines: bool,
}

/// Queues a line and wakes the writer thread, which starts on first use. A full queue drops the line.
pub(super) fn submit(line: &str) {
    let mut queue = QUEUE.lock();
    if queue.pending.len() + line.len() > MAX_PENDING_BYTES {
        queue.dropped += 1;
        return;
    }
    queue.pending.extend_from_slice(line.as_bytes());

    if !queue.has_thread {
        queue.has_thread = thread::Builder::new().name("access log".to_owned()).spawn(run).is_ok();
    }
    if !queue.has_unwritten_lines {
        queue.has_unwritten_lines = true;
        CHANGED.notify_all();
    }
}

/// The lines that were lost, because standard output was too slow or failed.
pub(crate) fn dropped_lines() -> u64 {
    QUEUE.lock().dropped
}

/// Waits briefly until all lines are written. Blocks.
pub(crate) fn flush_access_log() {
    CHANGED.wait_while_for(&mut QUEUE.lock(), |queue| queue.has_unwritten_lines, FLUSH_TIMEOUT);
}

/// The access log's writer thread: waits for lines, writes them in batches, and warns once if any were lost.
fn run() {
    let mut has_warned = false;
    loop {
        let batch = wait_for_batch();
        let unwritten = write_lines(&batch);
        let total_dropped = finish_batch(unwritten);

        if total_dropped > 0 && !has_warned {
            has_warned = true;
            warn!("the access log has lost lines, because standard output is slow or closed");
        }
    }
}

/// Waits for a first line, and then a little longer for more. Takes them all out of the queue.
fn wait_for_batch() -> Vec<u8> {
    CHANGED.wait_while(&mut QUEUE.lock(), |queue| !queue.has_unwritten_lines);
    thread::sleep(BATCH_TIME);

    std::mem::take(&mut QUEUE.lock().pending)
}

/// Counts the `unwritten` lines of a batch as dropped, and returns how many lines were dropped since the start.
///
/// If no further line is queued, it marks the writer as idle, and wakes those that wait for a flush.
fn finish_batch(unwritten: &[u8]) -> u64 {
    let mut queue = QUEUE.lock();
    let unwritten_lines = unwritten.iter().filter(|byte| **byte == b'\n').count();
    queue.dropped += unwritten_lines as u64;

    if queue.pending.is_empty() {
        queue.has_unwritten_lines = false;
        CHANGED.notify_all();
    }
    queue.dropped
}

/// Writes lines to standard output, and returns what could not be written.
///
/// A previous agent that is still draining may share the output. So each write has whole lines, and is small enough to
/// be atomic (pipe(7)).
fn write_lines(mut lines: &[u8]) -> &[u8] {
    while !lines.is_empty() {
        let window = &lines[..lines.len().min(libc::PIPE_BUF)];
        let last_newline = window.iter().rposition(|byte| *byte == b'\n');
        let length = last_newline.map_or(window.len(), |index| index + 1);

        wait_until_writable();
        if io::stdout().write_all(&lines[..length]).is_err() {
            break;
        }
        lines = &lines[length..];
    }
    lines
}

/// Blocks until standard output is writable, so that the access log never fills its buffer.
///
/// Under systemd, standard output and standard error share one Unix socket, and a full buffer would block the agent at
/// its next log message. Such a socket counts as writable only while three quarters of its buffer are free
/// (`unix_writable`, `net/unix/af_unix.c`).
fn wait_until_writable() {
    let output = io::stdout();
    let _ = poll(&mut [PollFd::new(output.as_fd(), PollFlags::POLLOUT)], PollTimeout::NONE);
}
