//! VRRP groups, and the checks and commands attached to them.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kube_vip_vrrp::Advertisement;
pub use kube_vip_vrrp::{Password, Version};

use super::{HealthCheck, SecretSource};

/// Advertisements must fit the minimum IPv6 MTU, or an 8-bit count.
const MAX_ADVERTISED_IPV6: usize = 77;
const MAX_ADVERTISED_IPV4: usize = 255;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vrrp {
    pub groups: Vec<Group>,
    /// Protects flow replication between configured peers; `None` disables it.
    pub secret: Option<SecretSource>,
    /// The peers are Kubernetes Nodes, so their list changes.
    pub discovered: bool,
}

/// A virtual router: VIPs that move together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub name: String,
    pub id: u8,
    pub version: Version,
    pub priority: u8,
    pub interval: Duration,
    pub password: Option<Password>,
    /// See [`Advertisement::pseudo_header`].
    pub pseudo_header: bool,
    /// `None` disables preemption.
    pub preempt_delay: Option<Duration>,
    /// Carries the advertisements; `None` is the primary uplink.
    pub interface: Option<String>,
    /// Overrides the advertisements' source address.
    pub source: Option<IpAddr>,
    /// Unicast destinations; empty for multicast.
    pub peers: Vec<IpAddr>,
    pub vips: Vec<IpAddr>,
    /// The `vips` that advertisements omit.
    pub unadvertised: Vec<IpAddr>,
    pub track: Vec<Tracker>,
    pub notify: Vec<Notify>,
}

/// A condition that changes a group's priority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tracker {
    pub name: String,
    pub target: Tracked,
    /// Added while passing if positive, and while failing if negative. With 0, a failure excludes the host.
    pub weight: i16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tracked {
    Interface(String),
    Server(SocketAddr, HealthCheck),
    Command { command: Command, period: Duration, fall: u32, rise: u32 },
}

/// A program that runs without a shell.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Command {
    pub program: String,
    pub arguments: Vec<String>,
    /// [`Duration::MAX`] is no limit.
    pub timeout: Duration,
}

/// A command that runs when a group changes state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notify {
    /// `None` selects all states, and appends keepalived's four arguments.
    pub state: Option<State>,
    pub command: Command,
}

/// A host's state in a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// Waiting for the data plane, or for the first results of its trackers.
    #[default]
    Init,
    Backup,
    Master,
    Fault,
    Stop,
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            Self::Init => "init",
            Self::Backup => "backup",
            Self::Master => "master",
            Self::Fault => "fault",
            Self::Stop => "stop",
        }
    }
}

impl Group {
    /// A multicast group with keepalived's defaults.
    pub fn new(id: u8, vips: Vec<IpAddr>) -> Self {
        Self {
            name: id.to_string(),
            id,
            version: Version::V2,
            priority: 100,
            interval: Duration::from_secs(1),
            password: None,
            pseudo_header: true,
            preempt_delay: Some(Duration::ZERO),
            interface: None,
            source: None,
            peers: Vec::new(),
            vips,
            unadvertised: Vec::new(),
            track: Vec::new(),
            notify: Vec::new(),
        }
    }

    fn advertised(&self) -> impl Iterator<Item = IpAddr> {
        self.vips.iter().copied().filter(|vip| !self.unadvertised.contains(vip))
    }

    /// Whether advertisements use IPv4, as those of dual-stack groups do.
    pub fn is_ipv4(&self) -> bool {
        self.advertised().any(|vip| vip.is_ipv4())
    }

    /// Builds the VRRP advertisement that this host sends for the group. IPv6 always uses version 3, since version 2
    /// does not support it.
    pub fn advertisement(&self) -> Advertisement {
        let is_ipv4 = self.is_ipv4();
        let version = if is_ipv4 { self.version } else { Version::V3 };

        let max_addresses = if is_ipv4 { MAX_ADVERTISED_IPV4 } else { MAX_ADVERTISED_IPV6 };
        let same_family_vips = self.advertised().filter(|vip| vip.is_ipv4() == is_ipv4);

        // Only version 3's checksum can cover an IP pseudo-header: always over IPv6, and over IPv4 if configured.
        let pseudo_header = version == Version::V3 && (!is_ipv4 || self.pseudo_header);

        Advertisement {
            version,
            id: self.id,
            priority: self.priority,
            interval: self.interval,
            addresses: same_family_vips.take(max_addresses).collect(),
            password: if version == Version::V2 { self.password } else { None },
            pseudo_header,
        }
    }

    /// Every command that the group may run: its tracking scripts and its notification scripts.
    pub fn commands(&self) -> impl Iterator<Item = &Command> {
        let tracked = self.track.iter().filter_map(|tracker| match &tracker.target {
            Tracked::Command { command, .. } => Some(command),
            Tracked::Interface(_) | Tracked::Server(..) => None,
        });
        tracked.chain(self.notify.iter().map(|notify| &notify.command))
    }

    /// The commands to run on entering `state`. A command that is configured for all states gets keepalived's
    /// arguments: `INSTANCE`, the group's name, the state and the priority.
    pub fn notifications(&self, state: State, priority: u8) -> Vec<Command> {
        let mut commands = Vec::new();
        for notify in &self.notify {
            if notify.state.is_some_and(|selected| selected != state) {
                continue;
            }

            let mut command = notify.command.clone();
            if notify.state.is_none() {
                command.arguments.extend([
                    "INSTANCE".to_owned(),
                    self.name.clone(),
                    state.name().to_uppercase(),
                    priority.to_string(),
                ]);
            }
            commands.push(command);
        }
        commands
    }

    /// The VRRP priority after applying the trackers' weights. `passing` tells for each tracker whether its check
    /// passes.
    ///
    /// A positive weight applies while the check passes, and a negative one while it fails. As in keepalived, weights
    /// neither reach nor change 255, the priority of the address owner.
    pub fn effective_priority(&self, passing: impl IntoIterator<Item = bool>) -> u8 {
        if self.priority == u8::MAX {
            return u8::MAX;
        }

        let mut priority = i32::from(self.priority);
        for (tracker, passes) in self.track.iter().zip(passing) {
            let applies = if tracker.weight > 0 { passes } else { !passes };
            if applies {
                priority += i32::from(tracker.weight);
            }
        }
        priority.clamp(1, 254) as u8
    }

    /// Validates the group's settings against its VRRP version and its VIPs. Returns each offending key with an error
    /// message.
    pub(crate) fn conflicts(&self) -> Vec<(&'static str, String)> {
        // IPv6 VIPs force version 3. While there are no VIPs, as before DNS is resolved, the configured version counts.
        let has_vips = !self.vips.is_empty();
        let version = if has_vips { self.advertisement().version } else { self.version };

        let mut errors = Vec::new();
        if let Some(message) = interval_error(self.interval, version) {
            errors.push(("interval", message));
        }
        if self.password.is_some() && version == Version::V3 {
            let message = "version 3, which IPv6 requires, has no password; remove it";
            errors.push(("password", message.to_owned()));
        }

        if has_vips {
            for peer in &self.peers {
                errors.extend(self.host_address_conflict("peers", peer));
            }
            if let Some(source) = &self.source {
                errors.extend(self.host_address_conflict("source", source));
            }
        }
        errors
    }

    /// Validates an address that sends or receives the group's advertisements. Returns `key` with an error message if
    /// it is one of the VIPs, or not of the advertisements' IP version.
    fn host_address_conflict(
        &self,
        key: &'static str,
        address: &IpAddr,
    ) -> Option<(&'static str, String)> {
        if address.is_ipv4() == self.is_ipv4() && !self.vips.contains(address) {
            return None;
        }

        let family = if self.is_ipv4() { "IPv4" } else { "IPv6" };
        Some((key, format!("{address} is invalid: expected a host's own {family} address")))
    }
}

/// Returns an error message if the advertisements of this VRRP version cannot express `interval`.
fn interval_error(interval: Duration, version: Version) -> Option<String> {
    let (unit, max_units) = version.interval_field();
    let is_whole_units = interval.as_millis().is_multiple_of(unit.as_millis());
    if is_whole_units && (unit..=unit * max_units).contains(&interval) {
        return None;
    }

    let expected = match version {
        Version::V2 => "whole seconds from 1s to 255s; version 3 allows fractions",
        Version::V3 => "a multiple of 10ms, up to 40950ms",
    };
    Some(format!("{interval:?} is invalid: expected {expected}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_follow_keepaliveds_rules() {
        let tracker = |weight| Tracker {
            name: String::new(),
            target: Tracked::Interface(String::new()),
            weight,
        };
        let group = |priority| Group {
            priority,
            track: [2, -20, 0].map(tracker).into(),
            ..Group::new(1, Vec::new())
        };
        for (priority, passing, failing) in
            [(100, 102, 80), (254, 254, 234), (5, 7, 1), (255, 255, 255)]
        {
            assert_eq!(
                [true, false].map(|all| group(priority).effective_priority([all; 3])),
                [passing, failing]
            );
        }
    }
}
