//! `cargo xtask bench`: measures performance relative to baselines from the same run.

mod agent;
mod alternatives;
mod background;
mod changes;
mod churn;
mod egress;
mod emulated;
mod failover;
mod figures;
mod frames;
mod idle;
mod kernel;
mod kube_proxy;
mod large_cluster;
mod lease;
mod limits;
mod live;
mod measure;
mod memory;
mod metallb;
mod outage;
mod overflow;
mod plan;
mod profile;
mod proxy;
mod refusals;
mod report;
mod routers;
mod seed;
mod segments;
mod services;
mod setup;
mod streams;
mod swaps;
mod tcp;
mod turnover;
mod updates;
mod verifier;
mod vrrp;
mod ways;

use std::cell::LazyCell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use clap::Parser;
use report::{Report, Row, Section};

/// Benchmark the eBPF programs and the agent
///
/// Each program runs repeatedly on one frame (`BPF_PROG_TEST_RUN`), interleaved with a no-op program whose time is
/// the floor. A program that modifies its frame runs in a wrapper that restores it. `÷ floor` includes the wrapper
/// and is compared with the target; `alone` excludes it. Times and ratios are medians, and each ratio uses the floor
/// measured around its sample.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask bench")]
struct Arguments {
    /// Machine-readable output on standard output
    #[arg(long)]
    json: bool,
    /// Fewer and shorter samples
    #[arg(long)]
    quick: bool,
    /// Run only this section; slow ones, such as failover (25 minutes), run only when named
    #[arg(value_name = "SECTION", value_parser = SECTIONS)]
    section: Option<String>,
    /// Run only the cases whose name contains this text
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// With `services`, `routers`, `memory` or `failover`: also measure this kube-vip-compatible program. With
    /// `metallb` or `idle`: the directory with MetalLB's programs. With `katran`: its compiled `balancer.bpf.c`
    #[arg(long, value_name = "PROGRAM")]
    peer: Option<PathBuf>,
    /// With `packets`, `profile`, `live`, `swaps`, `streams` or `alternatives`: in a virtual machine with this kernel, where an instruction
    /// takes a nanosecond
    #[arg(long, value_name = "VERSION", requires = "section", value_parser = ["5.10", "6.1", "6.12"])]
    kernel: Option<String>,
    /// With `failover`: measure a Kubernetes control plane with Lease-based election
    #[arg(long)]
    kubernetes: bool,
    /// Print a saved `--json` result as Markdown, without measuring
    #[arg(long, value_name = "FILE")]
    figures: Option<PathBuf>,
}

/// Section names, in execution order.
const SECTIONS: [&str; 26] = [
    "packets",
    "profile",
    "verifier",
    "live",
    "tcp",
    "streams",
    "swaps",
    "updates",
    "atRest",
    "failover",
    "services",
    "changes",
    "kubeProxy",
    "datapaths",
    "scaling",
    "refusals",
    "egress",
    "routers",
    "memory",
    "metallb",
    "idle",
    "alternatives",
    "proxy",
    "katran",
    "caches",
    "limits",
];

/// Slow sections, which run only when named.
const LONG: [&str; 17] = [
    "egress",
    "failover",
    "services",
    "changes",
    "kubeProxy",
    "datapaths",
    "scaling",
    "refusals",
    "routers",
    "memory",
    "metallb",
    "idle",
    "alternatives",
    "proxy",
    "katran",
    "caches",
    "limits",
];

fn main() -> ExitCode {
    if std::process::id() == 1 {
        emulated::first_process();
    }
    if lab::Worker::role().is_some() {
        return lab::Worker::be_servers().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let arguments = Arguments::parse();
    let done = match (&arguments.figures, &arguments.kernel, arguments.section.as_deref()) {
        (Some(file), ..) => show_in_page(file),
        (None, Some(kernel), Some(section)) if section != "profile" => {
            emulated::section(kernel, section, &arguments.for_guest())
        }
        _ => {
            measure(&arguments);
            Ok(())
        }
    };
    done.map_or_else(
        |error| {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

impl Arguments {
    fn kernel(&self) -> &str {
        self.kernel.as_deref().unwrap_or(profile::KERNEL)
    }

    /// The options as the kernel's command line takes them.
    fn for_guest(&self) -> Vec<String> {
        let flags = [(self.json, "--json"), (self.quick, "--quick")];
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, it)| it.to_owned());
        flags.chain(self.only.iter().map(|text| format!("\"--only={text}\""))).collect()
    }
}

fn measure(arguments: &Arguments) {
    let mut report = Report::default();
    let mut add = |section: Section| {
        let text = report.add(section);
        if !arguments.json {
            print!("{text}");
        }
    };
    let quick = arguments.quick;
    let wanted = arguments.section.as_deref().or(arguments.only.as_ref().map(|_| "packets"));
    let is_wanted = |key: &str| wanted.map_or(!LONG.contains(&key), |only| only == key);
    let traced =
        LazyCell::new(|| reason(profile::measure(arguments.kernel(), arguments.only.as_deref())));
    let counts = || if is_wanted("profile") { traced.as_deref().unwrap_or_default() } else { &[] };
    let sections: [(&str, &dyn Fn() -> Section); 26] = [
        ("packets", &|| ways(&ways::Plan::new(quick), arguments.only.as_deref(), counts())),
        ("profile", &|| profile(arguments, traced.clone())),
        ("verifier", &verifier),
        ("live", &|| live(quick)),
        ("tcp", &|| tcp(quick)),
        ("streams", &|| streams(quick)),
        ("swaps", &|| swaps(quick)),
        ("updates", &|| updates(quick)),
        ("atRest", &|| at_rest(quick)),
        ("failover", &|| if arguments.kubernetes { by_lease(quick) } else { failover(arguments) }),
        ("services", &|| services(arguments.only.as_deref(), arguments.peer.as_deref())),
        ("changes", &|| changes(quick)),
        ("kubeProxy", &|| Section {
            key: "kubeProxy",
            title: "nginx under wrk, beside kube-proxy".to_owned(),
            rows: reason(kube_proxy::speed(quick)),
        }),
        ("datapaths", &|| Section {
            key: "datapaths",
            title: "nginx under wrk, on both datapaths".to_owned(),
            rows: reason(kube_proxy::datapaths(quick)),
        }),
        ("scaling", &|| Section {
            key: "scaling",
            title: "Downloads from one VIP, with links of 100 Mbit/s".to_owned(),
            rows: reason(kube_proxy::scaling()),
        }),
        ("refusals", &|| Section {
            key: "refusals",
            title: "Stopping backends, at 200 new connections a second".to_owned(),
            rows: reason(refusals::measure()),
        }),
        ("egress", &|| Section {
            key: "egress",
            title: "Egress, beside nftables SNAT".to_owned(),
            rows: reason(egress::measure(&tcp::Plan::new(quick), arguments.only.as_deref())),
        }),
        ("routers", &|| behind_routers(arguments)),
        ("memory", &|| Section {
            key: "memory",
            title: "Container memory at rest".to_owned(),
            rows: reason(memory::measure(arguments.peer.as_deref())),
        }),
        ("metallb", &|| Section {
            key: "metallb",
            title: "Beside MetalLB".to_owned(),
            rows: reason(metallb::measure(arguments.peer.as_deref(), quick)),
        }),
        ("idle", &|| Section {
            key: "idle",
            title: "Three nodes and ten Services at rest".to_owned(),
            rows: reason(idle::measure(arguments.peer.as_deref())),
        }),
        ("alternatives", &|| Section {
            key: "alternatives",
            title: "Beside IPVS and HAProxy".to_owned(),
            rows: reason(alternatives::measure()),
        }),
        ("proxy", &|| Section {
            key: "proxy",
            title: "The proxy beside HAProxy, with equal threads and access logs".to_owned(),
            rows: reason(proxy::measure(quick)),
        }),
        ("katran", &|| Section {
            key: "katran",
            title: "IPv4 packets beside Katran, minus an empty program".to_owned(),
            rows: reason(segments::katran::measure(arguments.peer.as_deref(), quick)),
        }),
        ("caches", &|| Section {
            key: "caches",
            title: "IPv4 packets at XDP with and without each cache, minus an empty program"
                .to_owned(),
            rows: reason(segments::caches::measure(quick)),
        }),
        ("limits", &|| Section {
            key: "limits",
            title: "An agent with 100 Services, limited to 64 MiB and a tenth of a core".to_owned(),
            rows: reason(limits::measure()),
        }),
    ];
    for (_, section) in sections.iter().filter(|(key, _)| is_wanted(key)) {
        add(section());
    }
    if arguments.json {
        println!("{:#}", report.json());
        return;
    }
    for title in report.missing() {
        println!("\nnot measured: {title}");
    }
    let misses: Vec<_> = report.misses().iter().map(|row| format!("  {}", row.what)).collect();
    if misses.is_empty() {
        println!("\nall targets that were measured are met");
    } else {
        println!("\ntargets missed:\n{}", misses.join("\n"));
    }
}

/// Prints a saved result.
fn show_in_page(file: &Path) -> Result<()> {
    let text = fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))?;
    let figures = serde_json::from_str(&text).with_context(|| file.display().to_string())?;
    print!("{}", figures::table(&figures));
    Ok(())
}

fn ways(plan: &ways::Plan, only: Option<&str>, profile: &[Row]) -> Section {
    // Use a separate thread, because child processes would inherit its CPU affinity.
    let measured = thread::scope(|scope| scope.spawn(|| ways::measure(plan, only)).join());
    let measured = measured.unwrap_or_else(|_| Err(anyhow!("a panic, see above")));
    Section {
        key: "packets",
        title: format!(
            "Packets of 64 bytes through the programs: {} samples of {} runs each",
            plan.samples, plan.repeat
        ),
        rows: reason(measured.map(|rows| rows.into_iter().map(|it| it.counted(profile)).collect())),
    }
}

fn profile(arguments: &Arguments, rows: Result<Vec<Row>, String>) -> Section {
    let kernel = arguments.kernel();
    let title = format!("One packet through the programs, by single steps on Linux {kernel}");
    Section { key: "profile", title, rows }
}

fn verifier() -> Section {
    Section {
        key: "verifier",
        title: "The programs in the verifier".to_owned(),
        rows: reason(verifier::rows()),
    }
}

fn live(quick: bool) -> Section {
    let plan = live::Plan::new(quick);
    Section {
        key: "live",
        title: format!(
            "Live frames of 64 bytes on one core: {} samples of {} ms each",
            plan.samples,
            plan.each.as_millis()
        ),
        rows: reason(live::measure(&plan)),
    }
}

fn tcp(quick: bool) -> Section {
    let plan = tcp::Plan::new(quick);
    Section {
        key: "tcp",
        title: format!(
            "Real TCP, hosts as namespaces on one bridge: {} samples of {} ms each",
            plan.samples,
            plan.each.as_millis()
        ),
        rows: reason(tcp::measure(&plan)),
    }
}

fn streams(quick: bool) -> Section {
    let mut plan = tcp::Plan::new(quick);
    if lab::machine::is_here() {
        // Counted instructions hardly vary, and take ten times as long.
        plan = tcp::Plan { samples: 3, each: Duration::from_millis(100) };
    }
    Section {
        key: "streams",
        title: format!(
            "One TCP stream: {} samples of {} ms each",
            plan.samples,
            plan.each.as_millis()
        ),
        rows: reason(streams::measure(&plan)),
    }
}

fn swaps(quick: bool) -> Section {
    Section {
        key: "swaps",
        title: "No wrong packet while tables change".to_owned(),
        rows: reason(swaps::rows(if quick { 50 } else { 200 })),
    }
}

fn updates(quick: bool) -> Section {
    let changes = if quick { 50 } else { 200 };
    let (frontends, backends) = (10_000, 10);
    let rows = || {
        progress(&format!("{changes} changes of a backend"));
        let mut rows = report::latency(&updates::latency(changes)?);
        progress(&format!("{frontends} frontends at once"));
        let seconds = updates::bulk(frontends, backends)?.as_secs_f64();
        let what = format!("{frontends} frontends × {backends} backends from nothing");
        rows.push(Row::single(what, "s", seconds).at_most(3.0));
        Ok(rows)
    };
    Section { key: "updates", title: "Changes".to_owned(), rows: reason(rows()) }
}

fn at_rest(quick: bool) -> Section {
    let watched = Duration::from_secs(if quick { 3 } else { 10 });
    progress(&format!("three agents at rest for {} s", watched.as_secs()));
    Section {
        key: "atRest",
        title: format!("Idle agent, highest usage of three over {} s", watched.as_secs()),
        rows: reason(agent::at_rest(watched).map(|used| report::at_rest(&used))),
    }
}

fn failover(arguments: &Arguments) -> Section {
    let plan = failover::Plan::new(arguments.quick);
    if let Some(peer) = &arguments.peer {
        let title = format!("VIP downtime, beside {}: {} losses each", peer.display(), plan.losses);
        return Section { key: "failover", title, rows: reason(failover::compare(&plan, peer)) };
    }
    if arguments.only.as_deref() == Some("Service") {
        let title = "Service downtime, probed every 10 ms".to_owned();
        return Section { key: "failover", title, rows: reason(outage::measure(arguments.quick)) };
    }
    let rows = failover::measure(&plan).and_then(|mut rows| {
        rows.extend(outage::measure(arguments.quick)?);
        Ok(rows)
    });
    Section {
        key: "failover",
        title: format!(
            "VIP downtime, probed every 10 ms: {} losses, {} handovers",
            plan.losses,
            2 * plan.handovers
        ),
        rows: reason(rows),
    }
}

fn by_lease(quick: bool) -> Section {
    Section {
        key: "failoverByLease",
        title: "Control-plane VIP downtime, by Lease timings".to_owned(),
        rows: reason(lease::measure(quick)),
    }
}

fn services(only: Option<&str>, peer: Option<&Path>) -> Section {
    Section {
        key: "services",
        title: "Services of Kubernetes on three nodes".to_owned(),
        rows: reason(services::measure(only, peer)),
    }
}

fn changes(quick: bool) -> Section {
    let changes = if quick { 50 } else { 300 };
    Section {
        key: "changes",
        title: format!("From an EndpointSlice to packets, {changes} changes"),
        rows: reason(changes::measure(1000, changes)),
    }
}

fn behind_routers(Arguments { quick, only, peer, .. }: &Arguments) -> Section {
    Section {
        key: "routers",
        title: "Four nodes that announce by BGP".to_owned(),
        rows: reason(routers::measure(*quick, only.as_deref(), peer.as_deref())),
    }
}

fn reason<T>(result: Result<T>) -> Result<T, String> {
    result.map_err(|error| format!("{error:#}"))
}

fn progress(what: &str) {
    eprintln!("    {what} …");
}
