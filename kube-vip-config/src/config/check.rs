//! Applies the validation [`rules`] to a configuration that was built in code rather than parsed.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::limits::{RequiredEntries, capacity_for};
use super::rules::{self, DistinctPeers};
use super::{Config, ConfigError, LoadBalancer, Problem};

impl Config {
    /// Validates the configuration like a file, adds the same notices, and raises the limits to fit its load
    /// balancers. `source` names its origin in messages.
    ///
    /// # Errors
    /// Lists every invalid value under its file key.
    pub fn checked(mut self, source: &str) -> Result<Self, ConfigError> {
        let vips: Vec<IpAddr> = self.vips.addresses().copied().collect();
        let mut found = Problems::default();

        for vip in &vips {
            found.add("vip", unicast(*vip).or_else(|| rules::vip(*vip)));
        }
        found.add("vip", rules::vip_count(vips.len()));

        found.check_peers(&self, &vips);
        for (index, balancer) in self.load_balancers.iter().enumerate() {
            let path = format!("loadBalancers[{index}]");
            found.check_balancer(&path, balancer, &vips);
            let notices = rules::backend_notices(balancer, &vips);
            self.notices.extend(notices.iter().map(|notice| format!("{path}.backends: {notice}")));
        }

        if let Some(path) = &self.cgroup_root {
            found.add("cgroupRoot", rules::cgroup_root(&path.to_string_lossy()));
        }
        found.add(
            "announceInterval",
            duration_error(self.announce_interval, &rules::ANNOUNCE_INTERVALS),
        );

        let Problems(problems) = found;
        if !problems.is_empty() {
            return Err(ConfigError::new(source, problems));
        }

        let host_addresses = self.peers().map(|peer| peer.addresses.len()).sum();
        let needs = RequiredEntries::of(vips.len(), host_addresses, &self.load_balancers);
        self.limits.frontends = self.limits.frontends.max(capacity_for(needs.frontends));
        self.limits.backends = self.limits.backends.max(capacity_for(needs.backends));
        Ok(self)
    }
}

#[derive(Default)]
struct Problems(Vec<Problem>);

impl Problems {
    /// Records `refusal`, the error message of a failed validation, under the key `path`. Does nothing for `None`.
    fn add(&mut self, path: &str, refusal: Option<String>) {
        if let Some(message) = refusal {
            self.0.push(Problem { origin: None, line: None, path: path.to_owned(), message });
        }
    }

    fn add_under(&mut self, path: &str, key: &str, refusal: Option<String>) {
        self.add(&format!("{path}.{key}"), refusal);
    }

    /// Validates each peer's id, port and addresses, and that no two peers share an id or address.
    fn check_peers(&mut self, config: &Config, vips: &[IpAddr]) {
        let mut distinct = DistinctPeers::default();
        for (index, peer) in config.peers().enumerate() {
            // `peers` yields the local peer first.
            let path = match index {
                0 => "localPeer".to_owned(),
                _ => format!("remotePeers[{}]", index - 1),
            };
            self.add_under(&path, "id", rules::peer_id(&peer.id));
            self.add_under(&path, "port", port(peer.port));

            if peer.addresses.is_empty() && !config.single_node {
                let message = "missing; the host needs an IP address of its own";
                self.add_under(&path, "address", Some(message.to_owned()));
            }
            for (index, address) in peer.addresses.iter().enumerate() {
                let earlier = &peer.addresses[..index];
                let refusal = rules::peer_address(*address, earlier, vips, config.single_node);
                self.add_under(&path, "address", unicast(*address).or(refusal));
            }

            if let Some((key, refusal)) = distinct.add(peer, &path) {
                self.add_under(&path, key, Some(refusal));
            }
        }
    }

    /// Validates a load balancer's port, backends and health check period. `path` is its key path in messages.
    fn check_balancer(&mut self, path: &str, balancer: &LoadBalancer, vips: &[IpAddr]) {
        self.add_under(path, "port", port(balancer.port));

        self.add_under(path, "backends", rules::backend_count(balancer));
        for backend in balancer.backends.iter() {
            let address = backend.address;
            let refusal =
                rules::backend_address(address, vips).map(|why| format!("{address} {why}"));
            self.add_under(path, "backends", unicast(address).or(refusal).or(port(backend.port)));
        }

        if let Some(check) = &balancer.health_check {
            let refusal = duration_error(check.period, &rules::CHECK_PERIODS);
            self.add_under(path, "healthCheck.period", refusal);
        }
    }
}

fn unicast(address: IpAddr) -> Option<String> {
    rules::unicast(address, &address.to_string())
}

fn port(port: u16) -> Option<String> {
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
