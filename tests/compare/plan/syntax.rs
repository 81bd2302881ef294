//! The text of a sequence: its clients, then steps as `START[+LENGTH] ACTION`, in seconds.
//!
//! For example: `link/v4 pod-n2/v4; 0 start n1/a blue; 2+1.5 unready n1/a; 3+0.8 silence n2`.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Error, Result, bail, ensure};

use super::sequence::{Client, Fault, Node, Operation, Scenario, Sequence, Slot, Step};
use super::settings;
use crate::names::{name, parse};
use crate::time::{Millis, seconds};

impl fmt::Display for Client {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", name(&self.place), name(&self.family))
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", name(&self.node), name(&self.address))
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start(slot, label) => write!(out, "start {slot} {}", name(label)),
            Self::Unready(slot) => write!(out, "unready {slot}"),
            Self::Terminate(slot) => write!(out, "terminate {slot}"),
            Self::Crash(slot) => write!(out, "crash {slot}"),
            Self::Scale(replicas) => write!(out, "scale {replicas}"),
            Self::Evict(node) => write!(out, "evict {}", name(node)),
            Self::Set(setting) => write!(out, "set {}={}", setting.key, setting.value),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", name(&self.kind))?;
        if !self.kind.stops_api() {
            write!(out, " {}", name(&self.node))?;
        }
        Ok(())
    }
}

impl<T: fmt::Display> fmt::Display for Step<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", seconds(self.at))?;
        if let Some(length) = self.length {
            write!(out, "+{}", seconds(length))?;
        }
        write!(out, " {}", self.action)
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let clients: Vec<String> = self.scenario.clients.iter().map(Client::to_string).collect();
        write!(out, "{}", clients.join(" "))?;

        for step in &self.scenario.steps {
            write!(out, "; {step}")?;
        }
        for step in &self.faults {
            write!(out, "; {step}")?;
        }
        Ok(())
    }
}

impl FromStr for Sequence {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (clients, steps) = text.split_once(';').context("expected CLIENTS; STEP; ...")?;
        let clients = clients.split_whitespace().map(parse_client).collect::<Result<Vec<_>>>()?;
        ensure!(!clients.is_empty(), "expected a client, such as link/v4");

        let scenario = Scenario { clients, steps: Vec::new() };
        let mut sequence = Self { scenario, faults: Vec::new() };
        for step in steps.split(';') {
            add_step(&mut sequence, step).with_context(|| format!("invalid step {step:?}"))?;
        }
        Ok(sequence)
    }
}

fn add_step(sequence: &mut Sequence, text: &str) -> Result<()> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let (timing, words) = words.split_first().context("it is empty")?;

    let mut times = timing.splitn(2, '+').map(parse_seconds);
    let at = times.next().context("expected a time")??;
    let length = times.next().transpose()?;

    let action = match words {
        ["start", slot, label] => Operation::Start(parse_slot(slot)?, parse(label)?),
        ["unready", slot] => Operation::Unready(parse_slot(slot)?),
        ["terminate", slot] => Operation::Terminate(parse_slot(slot)?),
        ["crash", slot] => Operation::Crash(parse_slot(slot)?),
        ["scale", replicas] => Operation::Scale(replicas.parse()?),
        ["evict", node] => Operation::Evict(parse_node(node)?),
        ["set", setting] => Operation::Set(settings::parse(setting)?),
        _ => {
            sequence.faults.push(Step { at, length, action: parse_fault(words)? });
            return Ok(());
        }
    };
    sequence.scenario.steps.push(Step { at, length, action });
    Ok(())
}

fn parse_fault(words: &[&str]) -> Result<Fault> {
    match words {
        [kind] => {
            let fault = Fault { kind: parse(kind)?, node: Node::N1 };
            ensure!(fault.kind.stops_api(), "expected a node");
            Ok(fault)
        }
        [kind, node] => Ok(Fault { kind: parse(kind)?, node: parse_node(node)? }),
        _ => bail!("expected an operation or a fault"),
    }
}

fn parse_seconds(text: &str) -> Result<Millis> {
    let seconds: f64 = text.parse()?;
    ensure!((0.0..=3600.0).contains(&seconds), "expected 0 to 3600 seconds");
    Ok((seconds * 1000.0).round() as Millis)
}

fn parse_client(text: &str) -> Result<Client> {
    let (place, family) = text.split_once('/').context("expected PLACE/FAMILY")?;
    Ok(Client { place: parse(place)?, family: parse(family)? })
}

fn parse_node(text: &str) -> Result<Node> {
    let node = parse(text)?;
    ensure!(Node::all().contains(&node), "the labs have no node {text}; raise --nodes");
    Ok(node)
}

fn parse_slot(text: &str) -> Result<Slot> {
    let (node, address) = text.split_once('/').context("expected NODE/ADDRESS")?;
    Ok(Slot { node: parse_node(node)?, address: parse(address)? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Mode, generate};

    #[test]
    fn generated_sequences_are_parsed_as_printed() {
        let size = generate::Size { services: 100, operations: 10, fault_sequences: 10 };
        for round in generate::rounds(1, Mode::Tc, size) {
            for scenario in round.scenarios {
                let sequence = Sequence { scenario, faults: round.faults.clone() };
                assert_eq!(sequence.to_string().parse::<Sequence>().unwrap(), sequence);
            }
        }
    }

    #[test]
    fn invalid_sequences_are_refused() {
        for step in ["", "1", "-1 scale 1", "1+ scale 1", "1 silence", "1 crash n4/a", "1 set a=b"]
        {
            assert!(format!("link/v4; {step}").parse::<Sequence>().is_err(), "{step}");
        }
        assert!("; 1 scale 1".parse::<Sequence>().is_err());
    }
}
