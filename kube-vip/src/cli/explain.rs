//! `kube-vip explain`: traces a simulated packet through the data plane.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, bail, ensure};

use super::instance::Instance;
use super::output::{self, Format};
use crate::drivers::dataplane::{DryRun, DryRunError};
use crate::status::{self, DataPlaneKind, ServiceStatus, Status, version};
use crate::text::words::printable;
use crate::tools::explain::{Packet, Protocol, explain};

/// Show how this host would handle a client's packet, and why
///
/// Runs the eBPF program on a simulated packet against the live tables, without changing state or counters. For an
/// open connection, it simulates the next packet.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip explain tcp 192.168.0.7:40000 192.168.0.75:80
  kube-vip explain tcp 192.168.0.7:40000 shop/web            A Service
  kube-vip explain udp [fd00::7]:5353 [fd00::75]:53
  kube-vip explain icmp 192.168.0.7 192.168.0.75             A ping
  kube-vip explain tcp 192.168.0.7:40000 192.168.0.75:80 -o json | jq .way

The source port affects backend selection, so use the real port of the
connection in question (`ss -tn` on the client).")]
pub(super) struct Explain {
    /// Protocol of the packet
    protocol: Protocol,

    /// Client address as IP:PORT, with IPv6 in brackets; only the IP for icmp
    client: String,

    /// Destination VIP and port, in the same format as CLIENT, or a Service as NAMESPACE/NAME[:PORT]
    #[arg(value_name = "VIP")]
    vip: String,

    #[command(flatten)]
    instance: Instance,

    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

impl Explain {
    /// Runs `kube-vip explain`: passes a made-up packet through a dry run of the eBPF programs, and prints what they
    /// would do with it.
    pub(super) fn run(self) -> anyhow::Result<()> {
        let Self { protocol, client, vip, instance, output } = self;

        // A destination is either an address, which can be checked at once, or a Service's `NAMESPACE/NAME`.
        let is_service = vip.contains('/');
        let by_address = if is_service { None } else { Some(packet(protocol, &client, &vip)?) };

        let dir = crate::linux::run_dir();
        let instance = instance.name(&dir);
        let status = status::fetch(&dir, &instance)?;
        let packet = match by_address {
            Some(packet) => packet,
            None => {
                let client_ip = endpoint(protocol, &client)?.ip();
                let destination = service_destination(&status.services, &vip, protocol, client_ip)?;
                packet(protocol, &client, &destination)?
            }
        };

        // An unknown address may be that of a Service which is not served. Its problem is then the answer.
        let is_known_vip = status.vips.iter().any(|vip| vip.address == packet.destination.ip());
        if !is_known_vip {
            let address = packet.destination.ip().to_string();
            for service in status.services.iter().filter(|service| mentions(service, &address)) {
                ensure_served(service)?;
            }
        }
        ensure_ebpf(&status)?;

        let mut dry_run = DryRun::beside(&instance, packet.client.is_ipv6())
            .map_err(|error| explain_build_mismatch(error, &status))?;
        let explanation = explain(packet, &status, &mut dry_run)?;
        output::print(match output {
            Format::Text => explanation.to_string(),
            Format::Json => serde_json::to_string_pretty(&explanation)? + "\n",
        })
    }
}

/// Translates `NAMESPACE/NAME[:PORT]` into a destination. The port defaults to the protocol's first one.
fn service_destination(
    services: &[ServiceStatus],
    text: &str,
    protocol: Protocol,
    client: IpAddr,
) -> anyhow::Result<String> {
    let (name, port) = match text.split_once(':') {
        Some((name, port)) => (name, Some(port)),
        None => (text, None),
    };

    let service = services
        .iter()
        .find(|service| name.split_once('/') == Some((&service.namespace, &service.name)));
    let service = service.with_context(|| {
        format!("this agent has no Service {name}; `kube-vip status` lists them")
    })?;
    ensure_served(service)?;

    let address = service.addresses.iter().find(|address| address.is_ipv4() == client.is_ipv4());
    let address =
        address.with_context(|| format!("{name} has no address of the client's IP version"))?;
    if protocol == Protocol::Icmp {
        return Ok(address.to_string());
    }

    // A Service lists its ports as `80/tcp`.
    let suffix = format!("/{protocol:?}").to_lowercase();
    let default_port = service.ports.iter().find_map(|port| port.strip_suffix(&suffix));
    let port = port.or(default_port).and_then(|port| port.parse().ok());
    let port = port
        .with_context(|| format!("invalid port for {text}: it has {}", service.ports.join(", ")))?;
    Ok(SocketAddr::new(*address, port).to_string())
}

/// A Service that is not served has its address only in its conditions.
fn mentions(service: &ServiceStatus, address: &str) -> bool {
    let mut words = service.troubles.iter().flat_map(|problem| problem.text.split([' ', ',', ';']));
    words.any(|word| word == address || word.strip_suffix(':') == Some(address))
}

/// Fails with the reason if a problem keeps the Service from having any address.
fn ensure_served(service: &ServiceStatus) -> anyhow::Result<()> {
    if service.addresses.is_empty()
        && let Some(problem) = service.troubles.last()
    {
        bail!("{}/{} is not served: {}", service.namespace, service.name, printable(&problem.text));
    }
    Ok(())
}

/// Parses the client and the destination of the first packet of a new connection, and rejects impossible combinations.
fn packet(protocol: Protocol, client: &str, vip: &str) -> anyhow::Result<Packet> {
    let client = endpoint(protocol, client)?;
    let destination = endpoint(protocol, vip)?;
    ensure!(
        client.is_ipv4() == destination.is_ipv4(),
        "{client} and {destination} have different IP versions"
    );

    let ip = client.ip();
    ensure!(
        !ip.is_unspecified() && !ip.is_multicast() && !ip.is_loopback(),
        "invalid client address {ip}: expected the source address of the client's packets"
    );
    Ok(Packet { protocol, client, destination, goes_on: false })
}

/// Parses `IP:PORT`, or a bare IP for ICMP.
fn endpoint(protocol: Protocol, text: &str) -> anyhow::Result<SocketAddr> {
    let address = text.parse::<IpAddr>();
    if protocol == Protocol::Icmp {
        let address =
            address.with_context(|| format!("invalid IP address {text} (icmp has no ports)"))?;
        return Ok(SocketAddr::new(address, 0));
    }

    if let Ok(endpoint) = text.parse::<SocketAddr>() {
        ensure!(endpoint.port() != 0, "invalid address {text}: port 0 is reserved");
        return Ok(endpoint);
    }
    if let Ok(address) = address {
        let example = SocketAddr::new(address, 40000);
        bail!("missing port in {text}: expected IP:PORT, e.g. {example}");
    }
    bail!("invalid address {text}: expected IP:PORT, e.g. 192.168.0.7:40000 or [fd00::7]:40000")
}

/// Fails, with the agent's reason, unless the agent uses the eBPF data plane.
pub(super) fn ensure_ebpf(status: &Status) -> anyhow::Result<()> {
    let Some(data_plane) = &status.data_plane else { return Ok(()) };
    let reason = data_plane.reason.as_deref().unwrap_or("reason unknown");
    match data_plane.kind {
        DataPlaneKind::Programs => Ok(()),
        DataPlaneKind::Nftables => bail!(
            "eBPF is unavailable on this host: {reason}; inspect the nftables data plane \
             with `nft list ruleset`"
        ),
        DataPlaneKind::None => bail!("load balancing is unavailable on this host: {reason}"),
    }
}

/// On a build mismatch, replaces the error with advice to use the agent's own binary.
fn explain_build_mismatch(error: DryRunError, status: &Status) -> anyhow::Error {
    let Status { version: theirs, pid, .. } = status;
    let ours = version::FULL;
    if matches!(error, DryRunError::Other) || theirs != ours {
        return anyhow::anyhow!(
            "the agent runs a different build (version {theirs}, this is {ours}); use its \
             binary: /proc/{pid}/exe explain …"
        );
    }
    error.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_packet_is_refused_with_a_remedy() {
        for (protocol, client, vip, expected) in [
            (Protocol::Tcp, "10.0.0.7", "10.0.0.100:80", "e.g. 10.0.0.7:40000"),
            (Protocol::Tcp, "fd00::7", "[fd00::100]:80", "e.g. [fd00::7]:40000"),
            (Protocol::Udp, "10.0.0.7:1", "web", "invalid address web"),
            (Protocol::Udp, "10.0.0.7:1", "10.0.0.100:0", "port 0"),
            (Protocol::Tcp, "10.0.0.7:1", "[fd00::100]:80", "different IP versions"),
            (Protocol::Tcp, "0.0.0.0:1", "10.0.0.100:80", "invalid client address 0.0.0.0"),
            (Protocol::Icmp, "10.0.0.7:1", "10.0.0.100", "icmp has no ports"),
        ] {
            let error = format!("{:#}", packet(protocol, client, vip).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn ipv4_and_ipv6_packets_are_accepted() {
        for (protocol, client, vip) in [
            (Protocol::Tcp, "10.0.0.7:40000", "10.0.0.100:80"),
            (Protocol::Sctp, "[fd00::7]:40000", "[fd00::100]:80"),
            (Protocol::Icmp, "fd00::7", "fd00::100"),
        ] {
            packet(protocol, client, vip).unwrap();
        }
    }
}
