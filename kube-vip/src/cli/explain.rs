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

        // An address is validated before the agent is asked. A Service's `NAMESPACE/NAME` needs the agent's status.
        let is_service = vip.contains('/');
        let packet_to_address =
            if is_service { None } else { Some(parse_packet(protocol, &client, &vip)?) };

        let dir = crate::linux::run_dir();
        let instance = instance.name(&dir);
        let status = status::fetch(&dir, &instance)?;
        let packet = match packet_to_address {
            Some(packet) => packet,
            None => {
                let client_ip = parse_endpoint(protocol, &client)?.ip();
                let destination = service_destination(&status.services, &vip, protocol, client_ip)?;
                parse_packet(protocol, &client, &destination)?
            }
        };

        ensure_no_unserved_service_at(&status, packet.destination.ip())?;
        ensure_ebpf(&status)?;

        // Load a copy of the agent's eBPF program, and run it on the packet.
        let mut dry_run = DryRun::beside(&instance, packet.client.is_ipv6())
            .map_err(|error| explain_build_mismatch(error, &status))?;
        let explanation = explain(packet, &status, &mut dry_run)?;

        output::print(match output {
            Format::Text => explanation.to_string(),
            Format::Json => serde_json::to_string_pretty(&explanation)? + "\n",
        })
    }
}

/// Resolves `text`, a Service as `NAMESPACE/NAME[:PORT]`, to `IP:PORT` in the IP version of `client`, or to a bare IP
/// for ICMP. The port defaults to the Service's first one for `protocol`.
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

    let service = find_service(services, name)?;
    ensure_served(service)?;

    let address = service
        .addresses
        .iter()
        .find(|address| address.is_ipv4() == client.is_ipv4())
        .with_context(|| format!("{name} has no address of the client's IP version"))?;
    if protocol == Protocol::Icmp {
        return Ok(address.to_string());
    }

    let port = port.or(first_port(service, protocol));
    let Some(Ok(port)) = port.map(str::parse::<u16>) else {
        bail!("invalid port for {text}: it has {}", service.ports.join(", "));
    };
    Ok(SocketAddr::new(*address, port).to_string())
}

/// Looks up a Service by its `NAMESPACE/NAME`.
fn find_service<'a>(
    services: &'a [ServiceStatus],
    name: &str,
) -> anyhow::Result<&'a ServiceStatus> {
    services
        .iter()
        .find(|service| name.split_once('/') == Some((&service.namespace, &service.name)))
        .with_context(|| format!("this agent has no Service {name}; `kube-vip status` lists them"))
}

/// The number of the Service's first port for `protocol`. The status lists ports in the form `80/tcp`.
fn first_port(service: &ServiceStatus, protocol: Protocol) -> Option<&str> {
    let suffix = format!("/{}", protocol.name());
    service.ports.iter().find_map(|port| port.strip_suffix(&suffix))
}

/// Fails with the Service's problem if `address` is not a VIP, but was meant for a Service that the agent cannot serve.
fn ensure_no_unserved_service_at(status: &Status, address: IpAddr) -> anyhow::Result<()> {
    if status.vips.iter().any(|vip| vip.address == address) {
        return Ok(());
    }

    // The status of such a Service has the address only in the text of its problems.
    let address = address.to_string();
    for service in &status.services {
        if problems_mention(service, &address) {
            ensure_served(service)?;
        }
    }
    Ok(())
}

/// Whether `address` is a word in the text of one of the Service's problems.
fn problems_mention(service: &ServiceStatus, address: &str) -> bool {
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
fn parse_packet(protocol: Protocol, client: &str, vip: &str) -> anyhow::Result<Packet> {
    let client = parse_endpoint(protocol, client)?;
    let destination = parse_endpoint(protocol, vip)?;
    ensure!(
        client.is_ipv4() == destination.is_ipv4(),
        "{client} and {destination} have different IP versions"
    );

    let ip = client.ip();
    ensure!(
        !ip.is_unspecified() && !ip.is_multicast() && !ip.is_loopback(),
        "invalid client address {ip}: expected the source address of the client's packets"
    );
    let is_established = false;
    Ok(Packet { protocol, client, destination, goes_on: is_established })
}

/// Parses `IP:PORT`, or a bare IP for ICMP.
fn parse_endpoint(protocol: Protocol, text: &str) -> anyhow::Result<SocketAddr> {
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

/// Converts a failure to load the eBPF programs for a dry run. If the agent runs another build than this command, the
/// error is replaced with advice to use the agent's own binary.
fn explain_build_mismatch(error: DryRunError, status: &Status) -> anyhow::Error {
    let Status { version: agent_version, pid, .. } = status;
    let own_version = version::FULL;

    // `Other` means that the agent has other eBPF programs than this binary.
    let programs_differ = matches!(error, DryRunError::Other);

    if programs_differ || agent_version != own_version {
        return anyhow::anyhow!(
            "the agent runs a different build (version {agent_version}, this is {own_version}); use its \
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
            let error = format!("{:#}", parse_packet(protocol, client, vip).unwrap_err());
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
            parse_packet(protocol, client, vip).unwrap();
        }
    }
}
