//! The sysctls that decide which source ports the kernel gives to connections. They also apply to IPv6.

use std::{fmt, fs, io};

use kube_vip_common::nat::PortRange;

const EPHEMERAL: &str = "/proc/sys/net/ipv4/ip_local_port_range";
const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";

/// A set of ports, written like `8080,49152-65535`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ports {
    /// As the kernel lists them: in ascending order, with gaps between them.
    ranges: Vec<PortRange>,
}

impl Ports {
    /// Parses a list of ports and ranges like `8080,49152-65535`. Invalid items are skipped.
    pub(crate) fn parse(text: &str) -> Self {
        let mut ranges = Vec::new();
        for item in text.trim().split(',') {
            let (first, last) = item.split_once('-').unwrap_or((item, item));
            if let Ok(first) = first.parse()
                && let Ok(last) = last.parse()
            {
                ranges.push(PortRange { first, last });
            }
        }
        Self { ranges }
    }

    /// Returns the set of all ports for which `is_included` holds, with consecutive ones merged into ranges.
    pub(crate) fn matching(is_included: impl Fn(u16) -> bool) -> Self {
        let mut ranges: Vec<PortRange> = Vec::new();
        for port in (1..=u16::MAX).filter(|port| is_included(*port)) {
            match ranges.last_mut() {
                Some(range) if range.last + 1 == port => range.last = port,
                _ => ranges.push(PortRange { first: port, last: port }),
            }
        }
        Self { ranges }
    }

    pub(crate) fn contains(&self, port: u16) -> bool {
        self.ranges.iter().any(|range| range.contains(port))
    }

    pub(crate) fn covers(&self, wanted: PortRange) -> bool {
        self.ranges.iter().any(|range| range.contains(wanted.first) && range.contains(wanted.last))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, PortRange { first, last }) in self.ranges.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(out, "{separator}{first}-{last}")?;
        }
        Ok(())
    }
}

pub(crate) fn ephemeral_ports() -> Option<PortRange> {
    let text = fs::read_to_string(EPHEMERAL).ok()?;
    let (first, last) = text.trim().split_once(char::is_whitespace)?;
    Some(PortRange { first: first.parse().ok()?, last: last.parse().ok()? })
}

pub(crate) fn reserved_ports() -> io::Result<Ports> {
    Ok(Ports::parse(&fs::read_to_string(RESERVED)?))
}

pub(crate) fn set_reserved_ports(ports: &Ports) -> io::Result<()> {
    // Without the line end, an empty list would write nothing.
    fs::write(RESERVED, format!("{ports}\n"))
}
