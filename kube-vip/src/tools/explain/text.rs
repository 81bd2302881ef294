//! Formats an explanation as text, one line per stage.

use std::fmt::{self, Display, Formatter, Write as _};
use std::net::SocketAddr;

use kube_vip_common::stats::Reason;

use super::{Backend, Decision, Explanation, Frontend, Owner, Protocol, Record};
use crate::status::BackendPath;

impl Display for Explanation {
    /// Writes a line that describes the packet, and then one for each stage that applies to it.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { protocol, packet, interface, host, .. } = self;
        let client = self.format_endpoint(self.client);
        let destination = self.format_endpoint(self.destination);
        let name = protocol.name();
        writeln!(
            f,
            "{name} {client} -> {destination}, {packet} that arrives at {interface} of {host}"
        )?;

        for (stage, text) in [
            ("owner", Some(self.owner())),
            ("frontend", self.frontend()),
            ("slot", self.slot()),
            ("record", self.record.as_ref().map(record)),
            ("action", Some(self.describe_decision())),
            ("next hop", self.describe_next_host()),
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
    /// Formats an endpoint, omitting the port for ICMP.
    fn format_endpoint(&self, end: SocketAddr) -> String {
        if self.protocol == Protocol::Icmp { end.ip().to_string() } else { end.to_string() }
    }

    /// The text of the `owner` line: which host answers for the packet's destination address.
    fn owner(&self) -> String {
        let destination = self.destination.ip();
        match &self.owner {
            Some(Owner { everyone: true, .. }) => "any node, by the router's choice".to_owned(),
            Some(Owner { here: true, remaining_ms, .. }) => {
                let time_left =
                    remaining_ms.map(|millis| format!(" ({:.1} s left)", millis as f64 / 1000.0));
                format!("{}, this host{}", self.host, time_left.unwrap_or_default())
            }
            Some(Owner { host: Some(host), .. }) => {
                format!("{host}; a packet that still reaches this host is handled as follows")
            }
            Some(_) => format!("unknown: this host does not answer for {destination}"),
            // Only VIPs have an `Owner`. Any other balanced address belongs to the host itself.
            None if self.frontend.is_some() => {
                format!("{}: {destination} is its own address", self.host)
            }
            None => format!("none: {destination} is not a VIP of this agent"),
        }
    }

    /// The text of the `frontend` line: the load balancer that matches the packet, or that its port is not balanced.
    /// `None` omits the line, for ICMP and for an address that is not a VIP.
    fn frontend(&self) -> Option<String> {
        match &self.frontend {
            Some(Frontend { name, backends, slots, .. }) => {
                let plural = if *backends == 1 { "" } else { "s" };
                Some(format!("{name}: {backends} backend{plural}, {slots} slots"))
            }
            None if self.owner.is_some() && self.protocol != Protocol::Icmp => Some(format!(
                "none: {} port {} is not balanced",
                self.protocol.name(),
                self.destination.port()
            )),
            None => None,
        }
    }

    /// The text of the `slot` line: the entry of the frontend's hash table that the packet maps to, and the backend in
    /// it. `None` if the packet has no frontend.
    fn slot(&self) -> Option<String> {
        let frontend = self.frontend.as_ref()?;

        // The destination is either a VIP, which has an owner, or one of the host's own addresses.
        let is_vip = self.owner.is_some();
        let target = match &frontend.backend {
            // A port that is left to kube-proxy has its own address as the backend. That holds only for a VIP: on a
            // host's address, a real server may listen there.
            Some(Backend { address, .. }) if is_vip && *address == self.destination => {
                "this node's service proxy; `kube-vip status` shows why".to_owned()
            }
            Some(Backend { address, host: Some(host), .. }) => format!("{address} on {host}"),
            Some(Backend { address, .. }) => format!("{address}, on a host without an agent"),
            None => "no backend is ready".to_owned(),
        };

        let has_affinity = frontend.stays;
        let affinity = if has_affinity { " (session affinity)" } else { "" };
        Some(format!("{}: {target}{affinity}", frontend.slot))
    }

    /// The text of the `action` line: what this host does with the packet.
    fn describe_decision(&self) -> String {
        match &self.way {
            Decision::Delivered { backend, client: None } => {
                format!("delivered here: its destination becomes {backend}")
            }
            Decision::Delivered { backend, client: Some(client) } => {
                format!("delivered here: its destination becomes {backend}, its source {client}")
            }
            Decision::Forwarded { host, mac, interface, tunnel: false } => {
                let host = host.as_deref().unwrap_or("another host");
                format!(
                    "forwarded to {host} ({mac}) through {interface}; addresses and ports unchanged"
                )
            }
            Decision::Forwarded { host, interface, .. } => {
                let host = host.as_deref().unwrap_or("another host");
                format!(
                    "forwarded to {host} through {interface}, in a tunnel; addresses and ports unchanged"
                )
            }
            Decision::Translated { source, destination, interface } => {
                format!("NAT: from {source} to {destination}, through {interface}")
            }
            Decision::Answered => format!("answered here{}", self.describe_counters()),
            Decision::Passed if self.counters.is_empty() => {
                "passed to the kernel unchanged".to_owned()
            }
            Decision::Passed if self.counters == [Reason::PassedUp] => format!(
                "passed to the kernel, for a local listener or kube-proxy ({})",
                Reason::PassedUp.name()
            ),
            Decision::Passed => format!("passed to the kernel{}", self.describe_counters()),
            Decision::Dropped => format!("dropped{}", self.describe_counters()),
        }
    }

    /// Describes the counters that the packet would increment.
    fn describe_counters(&self) -> String {
        let mut text = String::new();
        for reason in &self.counters {
            let meaning = reason.meaning().trim().trim_end_matches('.');
            let _ = write!(text, " ({}: {meaning})", reason.name());
        }
        text
    }

    /// The text of the `next hop` line: what the other host will do with a packet that this host forwards. `None` if
    /// the packet is not forwarded, or its backend is unknown.
    fn describe_next_host(&self) -> Option<String> {
        let decision = &self.way;
        let Decision::Forwarded { host, .. } = decision else { return None };
        let host = host.as_deref().unwrap_or("that host");

        // A packet normally goes to the backend that its hash selects. Two counters mark the exceptions.
        let is_reported_by_peer = self.counters.contains(&Reason::StrayLed);
        if is_reported_by_peer {
            return Some(format!("{host} has reported this connection and delivers the packet"));
        }
        if self.counters.contains(&Reason::SecondChance) {
            return Some(format!("connection unknown on this host; trying {host} (second chance)"));
        }

        let backend = self.frontend.as_ref()?.backend.as_ref()?;
        let address = backend.address;
        if backend.host.as_deref() == Some(host) {
            Some(format!(
                "{host} delivers it to {address}, or to the connection's existing backend"
            ))
        } else {
            Some(format!("{host} owns the VIP and applies NAT to {address}"))
        }
    }

    /// Describes how the backend's replies reach the client, if that is known.
    fn replies(&self) -> Option<String> {
        let vip = self.destination;
        let decision = &self.way;
        match decision {
            Decision::Delivered { .. } => {
                Some(format!("sent directly to the client (DSR) from {vip}"))
            }
            Decision::Translated { source, .. } => Some(format!(
                "return to {}, and this host forwards them to the client",
                source.ip()
            )),
            Decision::Forwarded { host, .. } => {
                // The reply is direct if the packet goes to the backend's own host, and no NAT is involved. Otherwise
                // the other host decides, which is not known here.
                let backend = self.frontend.as_ref()?.backend.as_ref()?;
                let is_reached_by_nat = backend.way == Some(BackendPath::Nat);
                let is_direct = backend.host == *host && !is_reached_by_nat;
                is_direct.then(|| format!("sent directly to the client (DSR) from {vip}"))
            }
            _ => None,
        }
    }
}

fn record(record: &Record) -> String {
    match record {
        Record::Delivered(backend) => format!("connection is open to local backend {backend}"),
        Record::HalfOpen(backend) => format!("connection is half-open to local backend {backend}"),
        Record::Translated(backend) => format!("connection is open through NAT to {backend}"),
        Record::Elsewhere(host) => format!("connection is open on {host}"),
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
            way: Some(BackendPath::Peer),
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
  action    forwarded to n2 (02:77:00:00:00:0c) through eth0; addresses and ports unchanged
  next hop  n2 delivers it to 10.77.0.12:8080, or to the connection's existing backend
  replies   sent directly to the client (DSR) from 10.77.0.100:80
";
        assert_eq!(forwarded().to_string(), expected);
    }

    #[test]
    fn a_nat_packet_is_shown_as_forwarded_to_the_owner() {
        let mut explanation = forwarded();
        explanation.host = "n3".to_owned();
        explanation.owner = Some(Owner {
            host: Some("n2".to_owned()),
            here: false,
            everyone: false,
            remaining_ms: None,
        });
        if let Some(Frontend { backend: Some(backend), .. }) = &mut explanation.frontend {
            backend.host = None;
            backend.way = Some(BackendPath::Nat);
        }
        let text = explanation.to_string();
        assert!(text.contains("n2 owns the VIP and applies NAT to 10.77.0.12:8080"), "{text}");
        assert!(!text.contains("replies"), "{text}");
    }

    #[test]
    fn a_drop_has_a_reason() {
        let way = Decision::Dropped;
        let counters = vec![Reason::RateLimited];
        let text = Explanation { way, counters, ..forwarded() }.to_string();
        assert!(text.contains("dropped (rate_limited: New connection"), "{text}");
    }
}
