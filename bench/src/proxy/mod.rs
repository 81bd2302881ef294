//! Compares the proxy with HAProxy. Both run on one host in front of one server, with equal threads, and log to a file.

mod http;
mod programs;

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{BACKEND_PORT, Burst, Client, Host, Lab, Server, Topology};
use nix::sys::resource::{Resource, getrlimit};

use self::programs::Proxy;
use crate::measure::Samples;
use crate::progress;
use crate::report::Row;
use crate::tcp::{Line, Plan, compare};

const RATIO: &str = "kube-vip ÷ HAProxy";

const IDLE_CONNECTIONS: usize = 10_000;

/// The descriptors that a proxy needs beside those of its connections.
const SPARE_DESCRIPTORS: usize = 500;

/// The time for a proxy to release idle buffers, or to write its log.
const SETTLE_TIME: Duration = Duration::from_secs(2);

pub(crate) fn measure(quick: bool) -> Result<Vec<Row>> {
    let lab = Lab::new(&Topology::bridge(1, 1)?.with("x1")?.untouched())?;
    let host = lab.host("n1");
    let server = lab.host("x1");
    let client = Client::start(lab.host("c1"))?;

    let _tcp_server = Server::on_port(server, BACKEND_PORT)?;
    let backends = [(server.v4(), BACKEND_PORT).into(), http::start_server(server)?];

    let descriptors = usize::try_from(getrlimit(Resource::RLIMIT_NOFILE)?.0)?;
    let connections = IDLE_CONNECTIONS.min(descriptors.saturating_sub(SPARE_DESCRIPTORS) / 2);
    let mut proxies =
        [Proxy::kube_vip(host, backends)?, Proxy::haproxy(host, backends, connections)?];

    // Memory comes first, since an allocator keeps what the other loads have used.
    let plan = Plan::new(quick);
    let memory = idle_memory(&mut proxies, &client, connections)?;
    let mut rows = tcp_rates(&proxies, &client, &plan)?;
    rows.extend(http_rates(&mut proxies, client.host(), &plan)?);
    rows.extend(memory);
    Ok(rows)
}

fn tcp_rates(proxies: &[Proxy; 2], client: &Client, plan: &Plan) -> Result<Vec<Row>> {
    let mut lines = proxies.each_ref().map(|proxy| Line::new(proxy.name, proxy.tcp));
    compare(&mut lines, client, client.host(), plan)?;

    let mut rows: Vec<Row> = lines.iter().flat_map(Line::rows).collect();
    let [connections, requests, stream] = lines[0].ratios_as(&lines[1], RATIO);
    rows.extend([connections.at_least(1.0), requests.at_least(1.0), stream.at_least(0.9)]);
    Ok(rows)
}

fn http_rates(proxies: &mut [Proxy; 2], client: &Host, plan: &Plan) -> Result<Vec<Row>> {
    sleep(SETTLE_TIME);
    let earlier_lines = proxies.each_mut().map(Proxy::log_lines);

    let mut counts = [Vec::new(), Vec::new()];
    for sample in 1..=plan.samples {
        progress(&format!("HTTP: sample {sample} of {}", plan.samples));
        let order = if sample % 2 == 0 { [0, 1] } else { [1, 0] };
        for index in order {
            counts[index].push(http::requests(client, proxies[index].http, plan.each)? as f64);
        }
    }
    sleep(SETTLE_TIME);

    let mut rows = Vec::new();
    for (index, proxy) in proxies.iter_mut().enumerate() {
        let name = proxy.name;
        let rates = counts[index].iter().map(|count| count / plan.each.as_secs_f64()).collect();
        rows.push(Row::of(format!("{name}: HTTP requests a second"), "/s", &rates));

        // Both may drop lines, which would flatter them.
        let lines = proxy.log_lines() - earlier_lines[index];
        ensure!(lines > 0, "{name} has logged no request");
        let share = 100.0 * lines as f64 / counts[index].iter().sum::<f64>();
        rows.push(Row::single(format!("{name}: HTTP requests in the log"), "%", share));
    }

    let [ours, theirs] = &counts;
    let ratios: Samples = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
    rows.push(Row::of(format!("HTTP requests: {RATIO}"), "×", &ratios).at_least(0.8));
    Ok(rows)
}

/// The growth of anonymous memory, in TCP mode, with connections that have each had one reply.
fn idle_memory(proxies: &mut [Proxy; 2], client: &Client, count: usize) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let mut growths = Vec::new();
    for proxy in proxies {
        let name = proxy.name;
        progress(&format!("{count} idle connections through {name}"));
        client.connect(Burst::new(proxy.tcp, 10))?.expect_all(10)?;
        sleep(SETTLE_TIME);
        let before = proxy.process().anonymous()?;

        let report = client.connect(Burst::new(proxy.tcp, count).hold())?;
        report.expect_all(count)?;
        sleep(SETTLE_TIME);
        let growth = mebibytes(proxy.process().anonymous()?) - mebibytes(before);
        let resident = mebibytes(proxy.process().resident()?);

        // The client and the server need their descriptors back.
        drop(report);
        sleep(SETTLE_TIME);

        rows.push(Row::single(format!("{name}: {count} idle connections"), "MiB", growth));
        rows.push(Row::single(format!("{name}: the whole process with them"), "MiB", resident));
        growths.push(growth);
    }

    let ratio = growths[0] / growths[1];
    rows.push(Row::single(format!("memory of idle connections: {RATIO}"), "×", ratio).at_most(1.0));
    Ok(rows)
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
