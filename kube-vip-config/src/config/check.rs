//! Applies the validation [`rules`] to a configuration that was built in code rather than parsed.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::limits::{RequiredEntries, capacity_for};
use super::rules::{self, DistinctPeers};
use super::{Backend, Config, ConfigError, LoadBalancer, Problem};

impl Config {
    /// Validates a configuration that was built in code, by the rules for a configuration file. Also adds warnings
    /// about suspicious backend lists, and raises the eBPF map limits to fit the load balancers.
    ///
    /// # Errors
    /// Lists every invalid value under the key that it would have in a file. `source` names the configuration's origin.
    pub fn checked(mut self, source: &str) -> Result<Self, ConfigError> {
        let vips: Vec<IpAddr> = self.vips.addresses().copied().collect();
        let mut validator = Validator::default();
        validator.check_vips(&vips);
        validator.check_peers(&self, &vips);

        for (index, balancer) in self.load_balancers.iter().enumerate() {
            let path = format!("loadBalancers[{index}]");
            validator.check_balancer(&path, balancer, &vips);
            for notice in rules::backend_notices(balancer, &vips) {
                self.notices.push(format!("{path}.backends: {notice}"));
            }
        }

        if let Some(directory) = &self.cgroup_root {
            validator.record("cgroupRoot", rules::cgroup_root(&directory.to_string_lossy()));
        }
        let interval_error = duration_error(self.announce_interval, &rules::ANNOUNCE_INTERVALS);
        validator.record("announceInterval", interval_error);

        if !validator.problems.is_empty() {
            return Err(ConfigError::new(source, validator.problems));
        }

        self.raise_limits_to_fit_balancers();
        Ok(self)
    }

    /// Raises the capacities of the eBPF maps for frontends and backends, if the load balancers need more.
    fn raise_limits_to_fit_balancers(&mut self) {
        let host_addresses = self.peers().map(|peer| peer.addresses.len()).sum();
        let required = RequiredEntries::of(self.vips.len(), host_addresses, &self.load_balancers);
        self.limits.frontends = self.limits.frontends.max(capacity_for(required.frontends));
        self.limits.backends = self.limits.backends.max(capacity_for(required.backends));
    }
}

/// Collects the validation errors of a configuration.
#[derive(Default)]
struct Validator {
    problems: Vec<Problem>,
}

impl Validator {
    /// Records a validation `error` under the key `path`. Does nothing for `None`.
    fn record(&mut self, path: &str, error: Option<String>) {
        if let Some(message) = error {
            self.problems.push(Problem {
                origin: None,
                line: None,
                path: path.to_owned(),
                message,
            });
        }
    }

    fn record_under(&mut self, path: &str, key: &str, error: Option<String>) {
        self.record(&format!("{path}.{key}"), error);
    }

    /// Validates that each address can be a VIP, and that there are not too many.
    fn check_vips(&mut self, vips: &[IpAddr]) {
        for vip in vips {
            self.record("vip", unicast_error(*vip).or_else(|| rules::vip(*vip)));
        }
        self.record("vip", rules::vip_count(vips.len()));
    }

    /// Validates each peer's id, port and addresses, and that no two peers share an id or address.
    fn check_peers(&mut self, config: &Config, vips: &[IpAddr]) {
        let mut distinct_peers = DistinctPeers::default();
        for (index, peer) in config.peers().enumerate() {
            // `peers` yields the local peer first.
            let path = match index {
                0 => "localPeer".to_owned(),
                _ => format!("remotePeers[{}]", index - 1),
            };
            self.record_under(&path, "id", rules::peer_id_error(&peer.id));
            self.record_under(&path, "port", port_error(peer.port));
            self.check_peer_addresses(&path, &peer.addresses, vips, config.single_node);

            if let Some((key, duplicate_error)) = distinct_peers.add(peer, &path) {
                self.record_under(&path, key, Some(duplicate_error));
            }
        }
    }

    /// Validates the addresses of the peer at the key `path`. Only a host without other peers may have none.
    fn check_peer_addresses(
        &mut self,
        path: &str,
        addresses: &[IpAddr],
        vips: &[IpAddr],
        is_single_node: bool,
    ) {
        if addresses.is_empty() && !is_single_node {
            let message = "missing; the host needs an IP address of its own";
            self.record_under(path, "address", Some(message.to_owned()));
        }

        for (index, address) in addresses.iter().enumerate() {
            let earlier_addresses = &addresses[..index];
            let error = rules::peer_address(*address, earlier_addresses, vips, is_single_node);
            self.record_under(path, "address", unicast_error(*address).or(error));
        }
    }

    /// Validates a load balancer's port, backends and health check period. `path` is its key path in messages.
    fn check_balancer(&mut self, path: &str, balancer: &LoadBalancer, vips: &[IpAddr]) {
        self.record_under(path, "port", port_error(balancer.port));

        self.record_under(path, "backends", rules::backend_count_error(balancer));
        for backend in balancer.backends.iter() {
            self.record_under(path, "backends", backend_error(backend, vips));
        }

        if let Some(check) = &balancer.health_check {
            let error = duration_error(check.period, &rules::CHECK_PERIODS);
            self.record_under(path, "healthCheck.period", error);
        }
    }
}

/// The first validation error in a backend's address or port.
fn backend_error(backend: &Backend, vips: &[IpAddr]) -> Option<String> {
    let address = backend.address;
    if let Some(error) = unicast_error(address) {
        return Some(error);
    }
    if let Some(reason) = rules::backend_address_error(address, vips) {
        return Some(format!("{address} {reason}"));
    }
    port_error(backend.port)
}

fn unicast_error(address: IpAddr) -> Option<String> {
    rules::unicast(address, &address.to_string())
}

fn port_error(port: u16) -> Option<String> {
    (port == 0).then(|| "0 is invalid: expected a port from 1 to 65535".to_owned())
}

fn duration_error(time: Duration, bounds: &RangeInclusive<Duration>) -> Option<String> {
    (!bounds.contains(&time))
        .then(|| rules::invalid_duration(&rules::format_duration(time), bounds))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::Vip;

    const FILE: &str = "localPeer: {id: a, address: 10.0.0.1}\nremotePeers: [{id: b, address: 10.0.0.2}]\n\
        election: file\ninterface: eth0\nvip: 10.0.0.9\nannounceInterval: 3s\ncgroupRoot: /cg\n\
        loadBalancers: [{port: 80, bindToVip: true, backends: [{address: 10.0.0.3, port: 81}]}]\n";

    /// A substring of the file, its replacement, and the equivalent change to a `Config`.
    type Edit = (&'static str, &'static str, fn(&mut Config, &str));

    #[test]
    fn a_configuration_is_validated_like_the_equivalent_file() {
        let vip = |config: &mut Config, new: &str| {
            config.vips = [(new.parse().unwrap(), Vip::default())].into_iter().collect();
        };
        let peer = |config: &mut Config, new: &str| {
            config.remote_peers[0].addresses[0] = new.parse().unwrap();
        };
        let backend = |config: &mut Config, new: &str| {
            Arc::make_mut(&mut config.load_balancers[0].backends)[0].address = new.parse().unwrap();
        };
        let edits: [Edit; 13] = [
            ("10.0.0.9", "127.0.0.1", vip),
            ("10.0.0.9", "255.255.255.255", vip),
            ("10.0.0.9", "::ffff:10.0.0.9", vip),
            ("10.0.0.9", "fd00::9", vip),
            ("10.0.0.2", "10.0.0.1", peer),
            ("10.0.0.2", "10.0.0.9", peer),
            ("10.0.0.2", "224.0.0.1", peer),
            ("10.0.0.3", "127.0.0.1", backend),
            ("id: b", "id: a", |config, _| config.remote_peers[0].id = "a".into()),
            ("id: b", "id: b c", |config, _| config.remote_peers[0].id = "b c".into()),
            ("80", "0", |config, _| config.load_balancers[0].port = 0),
            ("3s", "2h", |config, _| config.announce_interval = Duration::from_hours(2)),
            ("/cg", "cg", |config, new| config.cgroup_root = Some(new.into())),
        ];
        let messages = |error: ConfigError| -> Vec<String> {
            error.problems().iter().map(|problem| problem.message.clone()).collect()
        };
        for (old, new, edit) in edits {
            let mut config = Config::parse(FILE, "f", "a").unwrap();
            edit(&mut config, new);
            let read = Config::parse(&FILE.replace(old, new), "f", "a").map_err(messages);
            assert!(!read.as_ref().is_ok_and(|it| it.notices.is_empty()), "{new} is harmless");
            assert_eq!(config.checked("f").map_err(messages), read, "{new}");
        }
    }
}
