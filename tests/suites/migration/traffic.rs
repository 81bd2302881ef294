//! Measures outages with new connections at a fixed rate.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use lab::{Connection, Host};

const INTERVAL: Duration = Duration::from_millis(50);

/// Shorter than TCP's first retransmission, so that a lost SYN counts.
const TIMEOUT: Duration = Duration::from_millis(900);

/// Connects to the VIPs in turn while `step` runs, and describes the failures.
pub(super) fn measure(
    client: &Host,
    vips: &[IpAddr],
    step: impl FnOnce() -> Result<()>,
) -> Result<String> {
    let (running, stopped) = std::sync::mpsc::channel::<()>();
    thread::scope(|scope| {
        let prober = scope.spawn(move || {
            let mut attempts = Vec::new();
            for vip in vips.iter().cycle() {
                let attempt =
                    || Connection::open_from(client, (*vip, 80).into(), None, TIMEOUT)?.who();
                attempts.push((Instant::now(), scope.spawn(attempt)));
                if stopped.recv_timeout(INTERVAL) != Err(std::sync::mpsc::RecvTimeoutError::Timeout)
                {
                    break;
                }
            }
            attempts
        });
        let result = step();
        drop(running);
        let attempts = prober.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let total = attempts.len();
        let failures: Vec<Instant> = attempts
            .into_iter()
            .filter_map(|(at, attempt)| (!matches!(attempt.join(), Ok(Ok(_)))).then_some(at))
            .collect();
        let span = failures.first().zip(failures.last());
        let span = span.map_or(0.0, |(first, last)| (*last - *first + INTERVAL).as_secs_f32());
        result.map(|()| format!("{span:.1} s ({} of {total} failed)", failures.len()))
    })
}
