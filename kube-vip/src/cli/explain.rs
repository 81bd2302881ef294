//! `kube-vip explain`

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, bail, ensure};

use super::instance::Instance;
use super::output::{self, Format};
use crate::dataplane::{DryRun, DryRunError};
use crate::explain::{Packet, Protocol, explain};
use crate::publish::{self, DataPlaneKind, Status};

/// Say what this host would do with a client's packet, and why
///
/// Runs the kernel program over the live tables with a packet that nobody has sent. Nothing is changed,
/// counted or remembered. A connection that is open is taken as it is: its next packet is tried.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip explain tcp 192.168.0.7:40000 192.168.0.75:80
  kube-vip explain udp [fd00::7]:5353 [fd00::75]:53
  kube-vip explain icmp 192.168.0.7 192.168.0.75             A ping
  kube-vip explain tcp 192.168.0.7:40000 192.168.0.75:80 -o json | jq .way

Another source port is another connection, and may lead to another backend: take the one of the
connection in question (`ss -tn` on the client).")]
pub(super) struct Explain {
    /// What the client sends
    protocol: Protocol,

    /// The client's address and port, an IPv6 address in brackets; for icmp the address alone
    client: String,

    /// The virtual address and its port, written likewise
    #[arg(value_name = "VIP")]
    vip: String,

    #[command(flatten)]
    instance: Instance,

    /// How to say it
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

impl Explain {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let Self { protocol, client, vip, instance, output } = self;
        let packet = packet(protocol, &client, &vip)?;
        let dir = crate::host::run_dir();
        let instance = instance.name(&dir);
        let status = publish::fetch(&dir, &instance)?;
        has_programs(&status)?;
        let mut dry_run = DryRun::beside(&instance, packet.client.is_ipv6())
            .map_err(|error| of_another_build(error, &status))?;
        let explanation = explain(packet, &status, &mut dry_run)?;
        output::print(match output {
            Format::Text => explanation.to_string(),
            Format::Json => serde_json::to_string_pretty(&explanation)? + "\n",
        })
    }
}

fn packet(protocol: Protocol, client: &str, vip: &str) -> anyhow::Result<Packet> {
    let (client, destination) = (end(protocol, client)?, end(protocol, vip)?);
    ensure!(
        client.is_ipv4() == destination.is_ipv4(),
        "{client} and {destination} are of different IP versions: no packet goes from one to the other"
    );
    let ip = client.ip();
    ensure!(
        !ip.is_unspecified() && !ip.is_multicast() && !ip.is_loopback(),
        "{ip} is no client's address: name the one that its packets come from"
    );
    Ok(Packet { protocol, client, destination, goes_on: false })
}

/// One end of the connection.
fn end(protocol: Protocol, text: &str) -> anyhow::Result<SocketAddr> {
    let address = text.parse::<IpAddr>();
    if protocol == Protocol::Icmp {
        let address =
            address.with_context(|| format!("{text} is no address; icmp has no ports"))?;
        return Ok(SocketAddr::new(address, 0));
    }
    match (text.parse::<SocketAddr>(), address) {
        (Ok(end), _) if end.port() == 0 => bail!("{text}: port 0 is nobody's"),
        (Ok(end), _) => Ok(end),
        (_, Ok(address)) => {
            let example = SocketAddr::new(address, 40000);
            bail!("{text} has no port: write it behind the address, as in {example}")
        }
        _ => bail!("{text} is no address with a port, as 192.168.0.7:40000 or [fd00::7]:40000"),
    }
}

fn has_programs(status: &Status) -> anyhow::Result<()> {
    let Some(data_plane) = &status.data_plane else { return Ok(()) };
    let reason = data_plane.reason.as_deref().unwrap_or("the agent does not say why");
    match data_plane.kind {
        DataPlaneKind::Programs => Ok(()),
        DataPlaneKind::Nftables => bail!(
            "no kernel programs on this host ({reason}): nf_tables balances, and \
             `nft list ruleset` shows its rules"
        ),
        DataPlaneKind::None => bail!("nothing is balanced on this host: {reason}"),
    }
}

/// The agent's own build always fits.
fn of_another_build(error: DryRunError, status: &Status) -> anyhow::Error {
    let (theirs, ours, pid) = (&status.version, env!("CARGO_PKG_VERSION"), status.pid);
    if matches!(error, DryRunError::Other) || theirs != ours {
        return anyhow::anyhow!(
            "the agent is another build (version {theirs}, this is {ours}): ask with its own program, \
             /proc/{pid}/exe explain …"
        );
    }
    error.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_packet_is_refused_with_the_way_out() {
        for (protocol, client, vip, expected) in [
            (Protocol::Tcp, "10.0.0.7", "10.0.0.100:80", "as in 10.0.0.7:40000"),
            (Protocol::Tcp, "fd00::7", "[fd00::100]:80", "as in [fd00::7]:40000"),
            (Protocol::Udp, "10.0.0.7:1", "web", "web is no address with a port"),
            (Protocol::Udp, "10.0.0.7:1", "10.0.0.100:0", "port 0"),
            (Protocol::Tcp, "10.0.0.7:1", "[fd00::100]:80", "different IP versions"),
            (Protocol::Tcp, "0.0.0.0:1", "10.0.0.100:80", "0.0.0.0 is no client's address"),
            (Protocol::Icmp, "10.0.0.7:1", "10.0.0.100", "icmp has no ports"),
        ] {
            let error = format!("{:#}", packet(protocol, client, vip).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn both_ip_versions_are_packets() {
        for (protocol, client, vip) in [
            (Protocol::Tcp, "10.0.0.7:40000", "10.0.0.100:80"),
            (Protocol::Sctp, "[fd00::7]:40000", "[fd00::100]:80"),
            (Protocol::Icmp, "fd00::7", "fd00::100"),
        ] {
            packet(protocol, client, vip).unwrap();
        }
    }
}
