//! `kube-vip top`: live traffic rates.

use std::io::IsTerminal as _;
use std::sync::mpsc;
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::instance::Instance;
use super::output::{self, Format};
use crate::linux::run_dir;
use crate::status::columns::{Cell, Table};
use crate::status::condition::Scope;
use crate::status::{self, RequestError};
use crate::tools::top::{COLUMNS, Rate, Sample, screen};

/// Show live rates per VIP, Service and backend
///
/// Counts the packets that arrive at this host, so run it on the VIP's owner.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip top
  kube-vip top --once -o json | jq '.services[0]'   The busiest Service")]
pub(super) struct Top {
    /// Measure for one interval, print and exit
    #[arg(long)]
    once: bool,
    /// Seconds between samples
    #[arg(short, long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=3600))]
    interval: u64,
    /// Output format of --once
    #[arg(short, long, value_enum, requires = "once")]
    output: Option<Format>,
    #[command(flatten)]
    instance: Instance,
}

impl Top {
    /// Runs `kube-vip top`: shows traffic rates on a live screen, or with `--once` prints those of a single interval.
    pub(super) fn run(self) -> Result<()> {
        ensure!(
            self.once || std::io::stdout().is_terminal(),
            "standard output is not a terminal; use --once"
        );

        let instance = self.instance.name(&run_dir());
        let interval = Duration::from_secs(self.interval);
        let first = sample(&instance)?;

        if self.once {
            sleep(interval);
            let next = sample(&instance)?;
            if let Some(problem) = &next.problem {
                output::warning(problem);
            }
            return print(&next.rates(&first), self.output.unwrap_or_default());
        }

        let title = format!("kube-vip top: instance {instance}");
        let (sender, updates) = mpsc::channel();
        // A thread keeps the screen responsive while the agent is slow.
        spawn(move || send_updates(&instance, interval, first, &sender));
        screen::run(&title, &updates).context("failed to use the terminal")
    }
}

/// Samples the agent's counters every `interval`, and sends the rates since the `previous` sample to the screen, with
/// any problem. Returns when the screen closes.
fn send_updates(
    instance: &str,
    interval: Duration,
    mut previous: Sample,
    sender: &mpsc::Sender<screen::Update>,
) {
    // The first update shows the rows at once, with rates of zero.
    let mut update =
        screen::Update { tables: previous.rates(&previous), problem: previous.problem.clone() };

    while sender.send(update).is_ok() {
        sleep(interval);
        update = match sample(instance) {
            Ok(current) => {
                let tables = current.rates(&previous);
                let problem = current.problem.clone();
                previous = current;
                screen::Update { tables, problem }
            }
            Err(error) => {
                screen::Update { tables: Default::default(), problem: Some(error.to_string()) }
            }
        };
    }
}

/// Fetches the agent's current counters and problems.
fn sample(instance: &str) -> Result<Sample, RequestError> {
    // A witness may list no conditions.
    let conditions =
        status::fetch_conditions(&run_dir(), instance, Scope::Known).unwrap_or_default();
    let status = status::fetch(&run_dir(), instance)?;
    let mut sample = Sample::new(&status, &conditions, Instant::now());
    sample.add_servers(&status::fetch_servers(&run_dir(), instance, &status));
    Ok(sample)
}

/// Prints the rates of the VIPs, the Services and the backends, as three tables or as JSON.
fn print(tables: &[Vec<Rate>; 3], format: Format) -> Result<()> {
    if matches!(format, Format::Json) {
        let [vips, services, backends] = tables;
        let json = json!({ "vips": vips, "services": services, "backends": backends });
        return output::print(format!("{json:#}\n"));
    }

    let mut text = String::new();
    for (columns, rates) in COLUMNS.iter().zip(tables) {
        let mut table = Table::new(columns);
        for [name, detail, packets, bits, handshakes] in rates.iter().map(Rate::cells) {
            table.row([
                Cell::plain(name),
                Cell::plain(detail),
                Cell::right(&packets),
                Cell::right(&bits),
                Cell::plain(handshakes),
            ]);
        }
        table.print(&mut text, output::style());
    }
    output::print(text)
}
