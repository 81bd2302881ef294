//! Generates HTTP load with wrk.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, ensure};
use lab::Host;

#[derive(Clone, Copy)]
pub(super) enum Workload {
    Connections,
    Requests,
    Downloads,
    /// Enough connections that each of several Pods gets some.
    ManyDownloads,
}

/// Returns the bytes received in a second. All responses of a workload have the same size.
pub(super) fn run(client: &Host, address: Ipv4Addr, workload: Workload) -> Result<f64> {
    let (options, path) = match workload {
        Workload::Connections => ("-d1 -c32 -H 'Connection: close'", "name"),
        Workload::Requests => ("-d1 -c32", "name"),
        Workload::Downloads => ("-d1 -c8", "large"),
        Workload::ManyDownloads => ("-d5 -c64", "large"),
    };

    let report = client
        .shell(&format!("wrk -t1 --timeout 10 {options} http://{address}/{path}"))
        .context("failed to run wrk; install the package `wrk`")?;
    ensure!(
        !report.contains("Socket errors") && !report.contains("Non-2xx"),
        "requests have failed: {report}"
    );

    transfer_rate(&report).with_context(|| format!("wrk reports no transfer rate: {report}"))
}

fn transfer_rate(report: &str) -> Option<f64> {
    let (_, rate) = report.split_once("Transfer/sec:")?;
    for (unit, bytes) in [("KB", 1 << 10), ("MB", 1 << 20), ("GB", 1 << 30)] {
        if let Some(number) = rate.trim().strip_suffix(unit) {
            return Some(number.parse::<f64>().ok()? * f64::from(bytes));
        }
    }
    None
}
