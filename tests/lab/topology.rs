//! Describes a lab's hosts and network segments.

use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result, bail};

use crate::frame::Mac;
use crate::host::Addresses;

/// Hosts and the segments (bridges) they are on.
///
/// A host's name sets its role: `n1` is a node (with IP forwarding), `c1` a client, and `x1` any other host. It also
/// sets the addresses: n1 is .11, c1 .201 and x1 .151.
#[derive(Clone, Debug)]
pub struct Topology {
    pub(crate) segments: Vec<Vec<Spec>>,
    pub(crate) routed: bool,
    pub(crate) offloads: Offloads,
}

/// How the links treat checksums and large segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offloads {
    /// All hosts send with veth's defaults. The links to all but n1 and n2 segment packets and complete checksums,
    /// which those hosts verify: a path of default veths would accept any checksum.
    Mixed,
    Default,
    /// Links carry fully checksummed, MTU-sized frames and accept frames from native XDP.
    Native,
}

/// The description of one host.
#[derive(Clone, Debug)]
pub(crate) struct Spec {
    pub(crate) name: String,
    pub(crate) forwards: bool,
    pub(crate) addresses: Addresses,
}

impl Topology {
    /// Nodes n1.. and clients c1.. on one bridge: 10.77.0.0/24 and `fd77::/64`.
    pub fn bridge(nodes: usize, clients: usize) -> Result<Self> {
        let names =
            (1..=nodes).map(|i| format!("n{i}")).chain((1..=clients).map(|i| format!("c{i}")));
        let segment = names.map(|name| Spec::new(&name, 0)).collect::<Result<_>>()?;
        Ok(Self { segments: vec![segment], routed: false, offloads: Offloads::Mixed })
    }

    /// Adds a host to the last segment.
    pub fn and(mut self, name: &str) -> Result<Self> {
        let number = if self.routed { self.segments.len() as u8 } else { 0 };
        let spec = Spec::new(name, number)?;
        match self.segments.last_mut() {
            Some(segment) => segment.push(spec),
            None => bail!("{name}: there is no segment for it"),
        }
        Ok(self)
    }

    /// Each group of hosts on a bridge of its own, joined by a router called `core`:
    /// 10.77.1.0/24 and `fd77:0:0:1::/64`, 10.77.2.0/24 and so on, the router at .1.
    pub fn routed(groups: &[&[&str]]) -> Result<Self> {
        let segments = groups
            .iter()
            .zip(1..)
            .map(|(group, number)| group.iter().map(|name| Spec::new(name, number)).collect())
            .collect::<Result<_>>()?;
        Ok(Self { segments, routed: true, offloads: Offloads::Mixed })
    }

    /// The MAC addresses of all hosts.
    pub fn macs(&self) -> Vec<Mac> {
        self.segments.iter().flatten().map(|spec| spec.addresses.mac).collect()
    }

    /// Adds a host to the first segment.
    pub fn with(mut self, name: &str) -> Result<Self> {
        let number = u8::from(self.routed);
        let spec = Spec::new(name, number)?;
        self.segments.first_mut().context("a topology without a bridge")?.push(spec);
        Ok(self)
    }

    /// With links like those of physical cards, and with native XDP in [`Config::of`](crate::Config::of).
    pub fn native(self) -> Self {
        Self { offloads: Offloads::Native, ..self }
    }

    /// With veth's defaults on every link.
    pub fn untouched(self) -> Self {
        Self { offloads: Offloads::Default, ..self }
    }
}

impl Spec {
    fn new(name: &str, segment: u8) -> Result<Self> {
        let number = name.get(1..).and_then(|digits| digits.parse::<u8>().ok());
        let (base, most) = match (name.as_bytes().first(), number) {
            (Some(b'n'), Some(1..)) => (10, 80),
            (Some(b'x'), Some(1..)) => (150, 40),
            (Some(b'c'), Some(1..)) => (200, 50),
            _ => bail!("a host of the lab is called n1.., c1.. or x1.., not {name:?}"),
        };
        let number = number.unwrap_or_default();
        if number > most {
            bail!("{name}: the lab supports at most {most} hosts of this kind");
        }
        Ok(Self {
            name: name.to_owned(),
            forwards: base == 10,
            addresses: Addresses::on(segment, base + number),
        })
    }
}

impl Addresses {
    /// The addresses of host `number` on a segment; the IPv6 one reads like the IPv4 one.
    pub(crate) fn on(segment: u8, number: u8) -> Self {
        let [hundreds, tens, ones] = [number / 100, number / 10 % 10, number % 10].map(u16::from);
        let low = hundreds << 8 | tens << 4 | ones;
        Self {
            v4: Ipv4Addr::new(10, 77, segment, number),
            v6: Ipv6Addr::new(0xfd77, 0, 0, segment.into(), 0, 0, 0, low),
            mac: Mac([0x02, 0x77, segment, 0, 0, number]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_follow_from_names() {
        let lab = Topology::bridge(12, 1).expect("a small lab");
        let found = |name: &str| {
            lab.segments[0].iter().find(|spec| spec.name == name).expect("a host").addresses
        };
        assert_eq!(found("n1").v4.to_string(), "10.77.0.11");
        assert_eq!(found("n1").v6.to_string(), "fd77::11");
        assert_eq!(found("n12").v6.to_string(), "fd77::22");
        assert_eq!(found("c1").v4.to_string(), "10.77.0.201");
        assert_eq!(found("c1").v6.to_string(), "fd77::201");
        let routed = Topology::routed(&[&["n1"], &["c1"]]).expect("a small lab");
        assert_eq!(routed.segments[1][0].addresses.v6.to_string(), "fd77:0:0:2::201");
    }

    #[test]
    fn invalid_names_are_refused() {
        for name in ["", "n", "n0", "n81", "node1", "c51", "é1"] {
            assert!(Spec::new(name, 0).is_err(), "{name:?}");
        }
    }
}
