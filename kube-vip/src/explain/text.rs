//! An explanation for people: a line for each stage.

use std::fmt::{self, Display, Formatter};
use std::net::SocketAddr;

use kube_vip_common::stats::Reason;

use super::{Backend, Decision, Explanation, Frontend, Owner, Protocol, Record};
use crate::publish::BackendWay;

impl Display for Explanation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { protocol, packet, interface, host, .. } = self;
        let [client, destination] = [self.client, self.destination].map(|it| self.end(it));
        let name = protocol.name();
        writeln!(
            f,
            "{name} {client} -> {destination}, {packet} that arrives at {interface} of {host}"
        )?;
        for (stage, text) in [
            ("owner", Some(self.owner())),
            ("frontend", self.frontend()),
            (
                "slot",
                self.frontend.as_ref().map(|it| slot(it, self.destination, self.owner.is_some())),
            ),
            ("record", self.record.as_ref().map(record)),
            ("way", Some(self.way())),
            ("there", self.there()),
            ("replies", self.replies()),
        ] {
            if let Some(text) = text {
                writeln!(f, "  {stage:<9} {text}")?;
            }
        }
        Ok(())
    }
}

impl Explanation {
    /// An end of the connection; echo requests have no ports.
    fn end(&self, end: SocketAddr) -> String {
        if self.protocol == Protocol::Icmp { end.ip().to_string() } else { end.to_string() }
    }

    fn owner(&self) -> String {
        let vip = self.destination.ip();
        match &self.owner {
            Some(Owner { everyone: true, .. }) => "any node, by the router's choice".to_owned(),
            Some(Owner { here: true, remaining_ms, .. }) => {
                let left =
                    remaining_ms.map(|left| format!(" ({:.1} s left)", left as f64 / 1000.0));
                format!("{}, this host{}", self.host, left.unwrap_or_default())
            }
            Some(Owner { host: Some(host), .. }) => {
                format!("{host}; what reaches this host all the same goes on as follows")
            }
            Some(_) => format!("not known here: this host does not answer for {vip}"),
            None if self.frontend.is_some() => format!("{}: {vip} is its own address", self.host),
            None => format!("nobody: {vip} is no virtual address of this agent"),
        }
    }

    fn frontend(&self) -> Option<String> {
        match &self.frontend {
            Some(Frontend { name, backends, slots, .. }) => {
                let s = if *backends == 1 { "" } else { "s" };
                Some(format!("{name}: {backends} backend{s}, {slots} slots"))
            }
            None if self.owner.is_some() && self.protocol != Protocol::Icmp => Some(format!(
                "none: {} port {} is not balanced",
                self.protocol.name(),
                self.destination.port()
            )),
            None => None,
        }
    }

    fn way(&self) -> String {
        match &self.way {
            Decision::Delivered { backend, client: None } => {
                format!("delivered here: its destination becomes {backend}")
            }
            Decision::Delivered { backend, client: Some(client) } => {
                format!("delivered here: its destination becomes {backend}, its source {client}")
            }
            Decision::Forwarded { host, mac, interface, tunnel: false } => {
                let host = host.as_deref().unwrap_or("another host");
                format!("to {host} ({mac}) through {interface}; addresses and ports stay")
            }
            Decision::Forwarded { host, interface, .. } => {
                let host = host.as_deref().unwrap_or("another host");
                format!("to {host} through {interface}, in a tunnel; addresses and ports stay")
            }
            Decision::Translated { source, destination, interface } => {
                format!("translated: from {source} to {destination}, through {interface}")
            }
            Decision::Answered => format!("answered here{}", self.why()),
            Decision::Passed if self.counters.is_empty() => {
                "up to the kernel, untouched, as if kube-vip were not there".to_owned()
            }
            Decision::Passed if self.counters == [Reason::PassedUp] => format!(
                "up to the kernel, which has the address: to whatever listens there, or to kube-proxy \
                 ({})",
                Reason::PassedUp.name()
            ),
            Decision::Passed => format!("up to the kernel{}", self.why()),
            Decision::Dropped => format!("dropped{}", self.why()),
        }
    }

    /// What the counters say of it.
    fn why(&self) -> String {
        let why = |reason: &Reason| {
            let meaning = reason.meaning().trim().trim_end_matches('.');
            format!(" ({}: {meaning})", reason.name())
        };
        self.counters.iter().map(why).collect()
    }

    /// What happens at the next host.
    fn there(&self) -> Option<String> {
        let Decision::Forwarded { host, .. } = &self.way else { return None };
        let host = host.as_deref().unwrap_or("that host");
        if self.counters.contains(&Reason::StrayLed) {
            return Some(format!("{host} has said that it has this connection, and delivers it"));
        }
        if self.counters.contains(&Reason::SecondChance) {
            return Some(format!("{host} may know this connection, which this host does not"));
        }
        let backend = self.frontend.as_ref()?.backend.as_ref()?;
        Some(match backend {
            Backend { host: Some(its), address, .. } if its == host => {
                format!(
                    "{host} delivers it to {address}, or to where it has this connection already"
                )
            }
            Backend { address, .. } => {
                format!("{host} owns the address, and translates for {address}")
            }
        })
    }

    fn replies(&self) -> Option<String> {
        let vip = self.destination;
        match &self.way {
            Decision::Delivered { .. } => Some(format!("go straight to the client, as from {vip}")),
            Decision::Translated { source, .. } => {
                Some(format!("come back to {}, and go on to the client from here", source.ip()))
            }
            Decision::Forwarded { host, .. } => {
                let backend = self.frontend.as_ref()?.backend.as_ref()?;
                let straight = backend.host == *host && backend.way != Some(BackendWay::Nat);
                straight.then(|| format!("go straight to the client, as from {vip}"))
            }
            _ => None,
        }
    }
}

fn slot(frontend: &Frontend, destination: SocketAddr, is_virtual: bool) -> String {
    let stays = if frontend.stays { ", which this client stays with" } else { "" };
    let slot = frontend.slot;
    let led = match &frontend.backend {
        Some(Backend { address, .. }) if is_virtual && *address == destination => {
            format!("{slot}: this node's service proxy; `kube-vip status` shows why")
        }
        Some(Backend { address, host: Some(host), .. }) => format!("{slot}: {address} on {host}"),
        Some(Backend { address, .. }) => format!("{slot}: {address}, on a host without agent"),
        None => format!("{slot}: nobody, no backend is ready"),
    };
    led + stays
}

fn record(record: &Record) -> String {
    match record {
        Record::Delivered(backend) => format!("this connection is open, here, to {backend}"),
        Record::HalfOpen(backend) => format!("this connection has just begun, here, to {backend}"),
        Record::Translated(backend) => format!("this connection is open, translated to {backend}"),
        Record::Elsewhere(host) => format!("this connection is open, on {host}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A SYN from the owner to n2.
    fn forwarded() -> Explanation {
        let backend = Backend {
            address: "10.77.0.12:8080".parse().unwrap(),
            host: Some("n2".to_owned()),
            way: Some(BackendWay::Peer),
        };
        Explanation {
            host: "n1".to_owned(),
            interface: "eth0".to_owned(),
            protocol: Protocol::Tcp,
            packet: "a SYN",
            client: "10.77.0.201:41000".parse().unwrap(),
            destination: "10.77.0.100:80".parse().unwrap(),
            owner: Some(Owner {
                everyone: false,
                host: Some("n1".to_owned()),
                here: true,
                remaining_ms: Some(2640),
            }),
            frontend: Some(Frontend {
                name: "web".to_owned(),
                backends: 1,
                slots: 4093,
                slot: 1405,
                backend: Some(backend),
                stays: false,
            }),
            record: None,
            way: Decision::Forwarded {
                host: Some("n2".to_owned()),
                mac: "02:77:00:00:00:0c".to_owned(),
                interface: "eth0".to_owned(),
                tunnel: false,
            },
            counters: vec![],
        }
    }

    #[test]
    fn each_stage_has_a_line() {
        let expected = "\
tcp 10.77.0.201:41000 -> 10.77.0.100:80, a SYN that arrives at eth0 of n1
  owner     n1, this host (2.6 s left)
  frontend  web: 1 backend, 4093 slots
  slot      1405: 10.77.0.12:8080 on n2
  way       to n2 (02:77:00:00:00:0c) through eth0; addresses and ports stay
  there     n2 delivers it to 10.77.0.12:8080, or to where it has this connection already
  replies   go straight to the client, as from 10.77.0.100:80
";
        assert_eq!(forwarded().to_string(), expected);
    }

    #[test]
    fn a_packet_for_another_owner_to_translate_is_said_to_go_there() {
        let mut explanation = forwarded();
        explanation.host = "n3".to_owned();
        explanation.owner = Some(Owner {
            host: Some("n2".to_owned()),
            here: false,
            everyone: false,
            remaining_ms: None,
        });
        if let Some(Frontend { backend: Some(backend), .. }) = &mut explanation.frontend {
            (backend.host, backend.way) = (None, Some(BackendWay::Nat));
        }
        let text = explanation.to_string();
        assert!(text.contains("n2 owns the address, and translates for 10.77.0.12:8080"), "{text}");
        assert!(!text.contains("replies"), "{text}");
    }

    #[test]
    fn what_is_dropped_has_its_reason() {
        let (way, counters) = (Decision::Dropped, vec![Reason::RateLimited]);
        let text = Explanation { way, counters, ..forwarded() }.to_string();
        assert!(text.contains("dropped (rate_limited: New connection of a client"), "{text}");
    }
}
