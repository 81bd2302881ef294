//! The file's top-level keys. A key that depends on no other is one row here.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use self::Reader::{Combined, Custom, Interval, Switch};
use super::reader::Section;
use super::{forwarding, uplinks};
use crate::config::{Config, LocalClients, rules};
use crate::text::quote;
use crate::text::words::printable;

/// How a key reaches the configuration. An absent switch or interval keeps the default of [`Config::new`].
enum Reader {
    Switch(fn(&mut Config) -> &mut bool),
    Interval(RangeInclusive<Duration>, fn(&mut Config, Duration)),
    Custom(fn(&mut Config, &Section<'_>)),
    /// `top_level` reads it together with others.
    Combined,
}

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);
const DAY: Duration = Duration::from_hours(24);
const YEAR: Duration = Duration::from_hours(365 * 24);

const KEYS: &[(&str, Reader)] = &[
    ("vip", Combined),
    ("address", Combined),
    ("interface", Combined),
    ("uplinks", Combined),
    ("localPeer", Combined),
    ("remotePeers", Combined),
    ("loadBalancers", Combined),
    ("instance", Combined),
    ("tableSize", Combined),
    ("limits", Combined),
    ("election", Combined),
    ("quorum", Combined),
    ("vrrp", Combined),
    ("routes", Combined),
    ("privilegedCommands", Combined),
    ("undecided", Custom(|_, file| reject_undecided(file))),
    ("secret", Combined),
    ("secretFile", Combined),
    ("insecurePeers", Combined),
    ("prometheusServer", Combined),
    ("healthCheckPort", Combined),
    ("gratuitousARP", Switch(|config| &mut config.gratuitous_arp)),
    ("conflictDetection", Switch(|config| &mut config.conflict_detection)),
    ("outlierDetection", Switch(|config| &mut config.outlier_detection)),
    ("singleNode", Switch(|config| &mut config.single_node)),
    ("startAsLeader", Switch(|config| &mut config.start_as_leader)),
    ("logDataPlane", Switch(|config| &mut config.log_data_plane)),
    ("keepOnExit", Switch(|config| &mut config.keep_on_exit)),
    ("prometheusDetails", Switch(|config| &mut config.prometheus_details)),
    (
        "announceInterval",
        Interval(rules::ANNOUNCE_INTERVALS, |config, time| config.announce_interval = time),
    ),
    ("udpIdle", Interval(SECOND..=DAY, |config, time| config.udp_idle = time)),
    ("drainTimeout", Interval(SECOND..=YEAR, |config, time| config.drain_timeout = Some(time))),
    ("abandonedAfter", Interval(MINUTE..=YEAR, |config, time| config.abandoned_after = time)),
    ("replyDevices", Custom(|config, file| config.reply_devices = uplinks::reply_devices(file))),
    ("xdpMode", Custom(|config, file| config.xdp_mode = uplinks::xdp_mode(file))),
    ("natPorts", Custom(|config, file| config.nat_ports = forwarding::ports(file))),
    ("mssClamp", Custom(|config, file| config.mss_clamp = forwarding::mss_clamp(file))),
    ("localClients", Custom(|config, file| config.local_clients = local_clients(file))),
    ("cgroupRoot", Custom(|config, file| config.cgroup_root = cgroup_root(file))),
];

pub(super) fn names() -> impl Iterator<Item = &'static str> {
    KEYS.iter().map(|(name, _)| *name)
}

/// Reads the top-level keys in the table [`KEYS`] into `config`. Keys marked `Combined` depend on each other, and are
/// read by the caller instead.
pub(super) fn read(section: &Section<'_>, config: &mut Config) {
    for (name, reader) in KEYS {
        match reader {
            Switch(field_of) => {
                if let Some(is_on) = section.boolean(name) {
                    *field_of(config) = is_on;
                }
            }
            Interval(bounds, set_duration) => {
                if let Some(duration) = section.duration(name, bounds.clone()) {
                    set_duration(config, duration);
                }
            }
            Custom(read) => read(config, section),
            Combined => {}
        }
    }
}

/// Reports each entry of `undecided` as an error. The import of keepalived and HAProxy files lists there what would
/// break the service, so that the file cannot be used until the user has dealt with it.
fn reject_undecided(section: &Section<'_>) {
    for text in section.strings("undecided") {
        let text = String::from_iter(printable(&text).chars().take(400));
        section.problem("undecided", format!("{text}. Deal with this, then delete the entry"));
    }
}

/// Parses `localClients`. An unknown value is reported, and gives the default.
fn local_clients(section: &Section<'_>) -> LocalClients {
    let Some(text) = section.text("localClients") else { return LocalClients::default() };
    match text.value.as_str() {
        "host" => LocalClients::Host,
        "all" => LocalClients::All,
        "none" => LocalClients::None,
        other => {
            let message = format!("{} is invalid: expected host, all or none", quote(other));
            section.problem("localClients", message);
            LocalClients::default()
        }
    }
}

/// Parses `cgroupRoot`, and reports it unless it is an absolute path.
fn cgroup_root(section: &Section<'_>) -> Option<PathBuf> {
    let text = section.text("cgroupRoot")?.value;
    if let Some(message) = rules::cgroup_root(&text) {
        section.problem("cgroupRoot", message);
        return None;
    }
    Some(PathBuf::from(text))
}
