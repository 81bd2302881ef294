//! Checks `natPorts` against the kernel's ephemeral port range.

use kube_vip_common::nat::PortRange;

use crate::config::{Config, ConfigError, Problem};
use crate::linux::local_ports::{Ports, ephemeral_ports, reserved_ports};

const MIN_AUTO_PORTS: u32 = 2000;

/// RFC 6335 §6. They are a quarter of all ports.
const DYNAMIC_PORTS: PortRange = PortRange { first: 49152, last: u16::MAX };

/// Checks that the kernel will not use `natPorts` as ephemeral ports. The sysctls are per network namespace and also
/// apply to IPv6 (Linux Documentation/networking/ip-sysctl.rst).
pub(crate) fn check_host_ports(config: &Config) -> Result<(), ConfigError> {
    check(config, ephemeral_ports(), &reserved_ports().unwrap_or_default())
}

/// Chooses the source ports for `natPorts: auto`, outside the kernel's ephemeral range if possible. The range may
/// include ports on which a process listens, since NAT does not disturb those.
pub(super) fn auto_range() -> PortRange {
    ephemeral_ports().map_or(DYNAMIC_PORTS, choose_range)
}

/// Chooses the source ports for NAT: the larger of the unprivileged ranges below and above the kernel's `ephemeral`
/// ports. If that is too small, returns the dynamic port range, which the data plane then reserves.
fn choose_range(ephemeral: PortRange) -> PortRange {
    let below = PortRange { first: 1024, last: ephemeral.first.saturating_sub(1) };
    let above = PortRange { first: ephemeral.last.saturating_add(1), last: u16::MAX };

    let widest = if below.len() > above.len() { below } else { above };
    if widest.len() > MIN_AUTO_PORTS { widest } else { DYNAMIC_PORTS }
}

/// Fails if the configured source ports for NAT (`natPorts`) include the port of a load balancer on the hosts' own
/// addresses, or one of the kernel's `ephemeral` ports that is not `reserved`.
fn check(
    config: &Config,
    ephemeral: Option<PortRange>,
    reserved: &Ports,
) -> Result<(), ConfigError> {
    if config.features.host.has_auto_nat_ports {
        return Ok(());
    }

    // A node that announces its VIPs by routing has NAT ports by default. The user has not chosen those, so a wide
    // ephemeral range must not prevent the agent from starting.
    if config.routing.is_some() {
        return Ok(());
    }
    let Some(nat_ports) = config.nat_ports else { return Ok(()) };

    check_balancer_ports(config, nat_ports)?;
    if let Some(ephemeral) = ephemeral {
        check_ephemeral_ports(nat_ports, ephemeral, reserved)?;
    }
    Ok(())
}

/// Fails if `nat_ports` includes the port of a load balancer that listens on the hosts' own addresses.
fn check_balancer_ports(config: &Config, nat_ports: PortRange) -> Result<(), ConfigError> {
    let balanced = config.load_balancers.iter().map(|lb| (lb.bind_to_vip, lb.port, &*lb.name));
    let proxied = config.http_balancers.iter().map(|lb| (lb.bind_to_vip, lb.port, &*lb.name));

    for (is_on_vip, port, name) in balanced.chain(proxied) {
        if !is_on_vip && nat_ports.contains(port) {
            return Err(invalid_nat_ports(format!(
                "{port} is a port of load balancer {name:?} on the hosts' own addresses; use a \
                 range that excludes it"
            )));
        }
    }
    Ok(())
}

/// Fails if `nat_ports` includes one of the kernel's `ephemeral` ports that is not `reserved`.
fn check_ephemeral_ports(
    nat_ports: PortRange,
    ephemeral: PortRange,
    reserved: &Ports,
) -> Result<(), ConfigError> {
    let PortRange { first, last } = nat_ports;
    let mut overlap = first.max(ephemeral.first)..=last.min(ephemeral.last);
    let Some(port) = overlap.find(|port| !reserved.contains(*port)) else { return Ok(()) };

    Err(invalid_nat_ports(format!(
        "{first}-{last} overlaps the ephemeral port range ({}-{}, net.ipv4.ip_local_port_range) at \
         port {port}; use another range, or reserve this one: sysctl \
         net.ipv4.ip_local_reserved_ports={first}-{last}",
        ephemeral.first, ephemeral.last
    )))
}

fn invalid_nat_ports(message: String) -> ConfigError {
    let path = "natPorts".to_owned();
    ConfigError::new("", vec![Problem { origin: None, line: None, path, message }])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(ports: &str, reserved: &str) -> Result<(), String> {
        let text = format!(
            "localPeer: {{id: a, address: 10.0.0.1}}\ninterface: eth0\nsingleNode: true\n\
             natPorts: {ports}\nloadBalancers: [{{port: 20080, backends: [{{address: 10.0.0.9}}]}}]\n"
        );
        let config = Config::parse(&text, "f", "a").map_err(|error| error.to_string())?;
        check(&config, Some(PortRange { first: 32768, last: 60999 }), &Ports::parse(reserved))
            .map_err(|error| error.problems().first().map(ToString::to_string).unwrap_or_default())
    }

    #[test]
    fn nat_ports_in_the_ephemeral_range_must_be_reserved() {
        for (ports, reserved) in [
            ("28000-31999", "\n"),
            ("61000-65535", "\n"),
            ("40000-40999", "40000-40999\n"),
            ("40000-40001", "8080,40000,40001\n"),
            ("30000-40000", "32768-40000,50000\n"),
        ] {
            assert_eq!(verdict(ports, reserved), Ok(()), "{ports} {reserved:?}");
        }
        for (ports, reserved, port) in [
            ("40000-40999", "\n", "at port 40000;"),
            ("30000-32768", "\n", "at port 32768;"),
            ("60999-65535", "1-60998\n", "at port 60999;"),
            ("40000-40002", "40000,40002\n", "at port 40001;"),
        ] {
            let message = verdict(ports, reserved).expect_err("refused");
            assert!(message.contains(port) && message.contains("sysctl"), "{message}");
        }
    }

    #[test]
    fn auto_avoids_the_ephemeral_range_where_it_can() {
        for (ephemeral, expected) in [
            ((32768, 60999), (1024, 32767)),
            ((1024, 60999), (61000, 65535)),
            ((1024, 65535), (49152, 65535)),
            ((2000, 65000), (49152, 65535)),
        ] {
            let chosen = choose_range(PortRange { first: ephemeral.0, last: ephemeral.1 });
            assert_eq!((chosen.first, chosen.last), expected);
        }
    }

    #[test]
    fn nat_ports_must_not_include_load_balancer_ports() {
        let message = verdict("20000-20999", "\n").expect_err("refused");
        assert!(message.contains("20080 is a port of load balancer"), "{message}");
    }
}
