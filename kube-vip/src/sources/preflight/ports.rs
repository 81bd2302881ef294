//! Checks `natPorts` against the kernel's ephemeral port range.

use kube_vip_common::nat::PortRange;

use crate::config::{Config, ConfigError, LoadBalancer, NatSource, Problem};

const LOCAL: &str = "/proc/sys/net/ipv4/ip_local_port_range";
const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";

const MIN_AUTO_PORTS: u16 = 2000;

/// Checks that the kernel will not use `natPorts` as ephemeral ports. The sysctls are per network namespace and also
/// apply to IPv6 (Linux Documentation/networking/ip-sysctl.rst).
pub fn check_host_ports(config: &Config) -> Result<(), ConfigError> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    check(config, &read(LOCAL), &read(RESERVED))
}

/// The widest range that the kernel does not use for connections. Listeners in it are not disturbed.
pub(super) fn free_range() -> Option<PortRange> {
    let local = range(&std::fs::read_to_string(LOCAL).ok()?, char::is_whitespace)?;
    let below = PortRange { first: 1024, last: local.first.saturating_sub(1) };
    let above = PortRange { first: local.last.saturating_add(1), last: u16::MAX };
    let width = |it: &PortRange| it.last.saturating_sub(it.first);
    [below, above].into_iter().filter(|it| width(it) >= MIN_AUTO_PORTS).max_by_key(width)
}

fn check(config: &Config, local: &str, reserved: &str) -> Result<(), ConfigError> {
    let problem = |message| {
        let path = "natPorts".to_owned();
        Err(ConfigError::new("", vec![Problem { origin: None, line: None, path, message }]))
    };
    if config.features.host.has_auto_nat_ports {
        // The TCP proxy stands in where it listens anyway.
        let needs_ports = |it: &LoadBalancer| {
            it.nat_source == NatSource::Node && config.options_of(&it.name).listen.is_empty()
        };
        if config.nat_ports.is_some() || !config.load_balancers.iter().any(needs_ports) {
            return Ok(());
        }
        return problem(
            "net.ipv4.ip_local_port_range leaves too few ports for NAT; set `natPorts: 50000-65000`, and the same \
             range in net.ipv4.ip_local_reserved_ports".to_owned(),
        );
    }
    // A routed node uses default NAT ports, so a wide ephemeral range must not prevent it from starting.
    let Some(wanted) = config.nat_ports.filter(|_| config.routing.is_none()) else { return Ok(()) };
    let balanced = config.load_balancers.iter().map(|lb| (lb.bind_to_vip, lb.port, &*lb.name));
    let proxied = config.http_balancers.iter().map(|lb| (lb.bind_to_vip, lb.port, &*lb.name));
    let mut own = balanced.chain(proxied).filter(|(on_vip, ..)| !on_vip);
    if let Some((_, port, name)) = own.find(|(_, port, _)| wanted.contains(*port)) {
        return problem(format!(
            "{port} is a port of load balancer {name:?} on the hosts' own addresses; use a \
             range that excludes it"
        ));
    }
    let Some(local) = range(local, char::is_whitespace) else { return Ok(()) };
    let reserved: Vec<PortRange> = reserved.trim().split(',').filter_map(one_or_range).collect();
    let in_use = (wanted.first.max(local.first)..=wanted.last.min(local.last))
        .find(|port| !reserved.iter().any(|range| range.contains(*port)));
    match in_use {
        None => Ok(()),
        Some(port) => problem(format!(
            "{}-{} overlaps the ephemeral port range ({}-{}, net.ipv4.ip_local_port_range) at \
             port {port}; use another range, or reserve this one: sysctl \
             net.ipv4.ip_local_reserved_ports={}-{}",
            wanted.first, wanted.last, local.first, local.last, wanted.first, wanted.last
        )),
    }
}

fn range(text: &str, between: impl Fn(char) -> bool) -> Option<PortRange> {
    let mut numbers = text.split(between).filter(|word| !word.is_empty()).map(str::parse);
    Some(PortRange { first: numbers.next()?.ok()?, last: numbers.next()?.ok()? })
}

fn one_or_range(text: &str) -> Option<PortRange> {
    let one = |port| PortRange { first: port, last: port };
    text.trim().parse().ok().map(one).or_else(|| range(text.trim(), |c| c == '-'))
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
        check(&config, "32768\t60999\n", reserved)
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
    fn nat_ports_must_not_include_load_balancer_ports() {
        let message = verdict("20000-20999", "\n").expect_err("refused");
        assert!(message.contains("20080 is a port of load balancer"), "{message}");
    }
}
