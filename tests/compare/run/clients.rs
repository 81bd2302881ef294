//! Starts the client processes of a side, and collects their exchanges.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::io::{PipeWriter, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum as _;
use lab::{Host, Process};

use super::addresses::Addresses;
use super::client_process::{ENTRY_POINT, OUTPUT};
use super::servers::decode;
use super::side::Side;
use crate::names::name;
use crate::plan::sequence::{Place, Scenario};
use crate::record::{Exchange, Flow, Traffic};
use crate::time::{Millis, Span};

/// When each target gets a further session of each kind.
const SESSION_STARTS: [Millis; 6] = [0, 250, 4000, 8250, 12_000, 17_250];

pub(super) struct Clients<'a> {
    side: &'a Side,
    processes: BTreeMap<Place, ClientProcess>,
    /// By flow number, with the number of the scenario.
    flows: Vec<(u8, Flow)>,
}

struct ClientProcess {
    process: Process,
    input: Option<PipeWriter>,
    output: PathBuf,
}

impl ClientProcess {
    fn start(host: &Host) -> Result<Self> {
        let output = host.directory().join("exchanges");
        let (reader, input) = std::io::pipe()?;

        // This path stays valid when a build replaces the binary.
        let mut command = host.command("/proc/self/exe");
        command.args([ENTRY_POINT, "--exact", "--ignored", "--nocapture"]);
        command.env(OUTPUT, &output).stdin(reader);

        let process = host.spawn("clients", command)?;
        process.prefer();
        Ok(Self { process, input: Some(input), output })
    }
}

impl<'a> Clients<'a> {
    pub(super) fn start(side: &'a Side, scenarios: &[Scenario]) -> Result<Self> {
        // The previous round's last datagrams may have arrived after its end, and have its flow numbers.
        side.servers.take_arrivals();

        let mut processes = BTreeMap::new();
        for client in scenarios.iter().flat_map(|scenario| &scenario.clients) {
            if let Entry::Vacant(entry) = processes.entry(client.place) {
                entry.insert(ClientProcess::start(side.client_host(client.place))?);
            }
        }
        Ok(Self { side, processes, flows: Vec::new() })
    }

    /// Schedules all kinds of traffic to the scenario's targets.
    pub(super) fn add(
        &mut self,
        scenario: &Scenario,
        addresses: Addresses,
        start: Millis,
    ) -> Result<()> {
        // Spreads the load over a period.
        let start = start + 50 * Millis::from(addresses.scenario % 5);
        let source_port = addresses.source_port();

        for target in scenario.targets() {
            let destination = addresses.destination(target);
            let input = self.processes[&target.client.place].input.as_ref();
            let mut input = input.context("the clients have stopped")?;

            for &traffic in Traffic::value_variants() {
                let kind = name(&traffic);
                let delays = if traffic.is_session() { &SESSION_STARTS[..] } else { &[0] };
                for delay in delays {
                    let number = self.flows.len();
                    let at = start + delay;
                    let line = format!("{number} {kind} {destination} {source_port} {at}\n");
                    input.write_all(line.as_bytes())?;

                    let flow = Flow { target, traffic, exchanges: Vec::new() };
                    self.flows.push((addresses.scenario, flow));
                }
            }
        }
        Ok(())
    }

    /// Asks every session for a last exchange.
    pub(super) fn stop(&mut self) {
        for process in self.processes.values_mut() {
            process.input = None;
        }
    }

    /// Returns the flows of each scenario.
    pub(super) fn finish(mut self) -> Result<BTreeMap<u8, Vec<Flow>>> {
        let mut exchanges = Vec::new();
        for ClientProcess { process, output, .. } in self.processes.values_mut() {
            let status = process.wait(Duration::from_secs(60))?.context("the clients hang")?;
            ensure!(status.success(), "the clients ended with {status}: {}", process.log());
            for line in fs::read_to_string(output)?.lines() {
                exchanges.push(parse_exchange(line)?);
            }
        }
        exchanges.extend(self.side.servers.take_arrivals());

        for (number, exchange) in exchanges {
            let (_, flow) = self.flows.get_mut(number as usize).context("unknown flow")?;
            flow.exchanges.push(exchange);
        }

        let mut by_scenario = BTreeMap::<u8, Vec<Flow>>::new();
        for (scenario, mut flow) in self.flows {
            flow.exchanges.sort_by_key(|exchange| exchange.span.from);
            by_scenario.entry(scenario).or_default().push(flow);
        }
        Ok(by_scenario)
    }
}

fn parse_exchange(line: &str) -> Result<(u32, Exchange)> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let outcome = match words[..] {
        [_, _, _, error] => Err(error.to_owned()),
        [_, _, _, scenario, serial, masqueraded] => {
            Ok(decode([scenario.parse()?, serial.parse()?, masqueraded.parse()?]))
        }
        _ => bail!("invalid exchange {line:?}"),
    };

    let span = Span::new(words[1].parse()?, words[2].parse()?);
    Ok((words[0].parse()?, Exchange { span, outcome }))
}
