//! Applies Go-compatible flags and environment variables to the file's YAML tree, so that one reader validates both.
//!
//! Each override gets a synthetic line number, which maps its errors back to the flag or variable.

use std::num::NonZeroU16;

use crate::config::Problem;
use crate::text::hosts::{PeerSpec, address_and_port, peer_list_error};
use crate::text::yaml::{Entry, Node, Value};
use crate::text::{quote, words};

/// The first synthetic line number, beyond any real file.
const FIRST_SYNTHETIC_LINE: u64 = 1 << 40;

/// The configuration key that a flag or variable overrides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    /// A string or comma-separated list.
    Text(&'static str),
    /// The VIPs, whichever of `vip` and `address` the file has.
    Vip(&'static str),
    /// A boolean in the syntax of Go's `ParseBool`.
    Flag(&'static str),
    /// `id:address:port`.
    LocalPeer,
    /// Comma-separated `id:address:port` entries.
    RemotePeers,
    /// A string key of the first load balancer.
    Balancer(&'static str),
    /// A boolean key of the first load balancer.
    BalancerFlag(&'static str),
    /// The first load balancer's backends: comma-separated `address:port` or URLs.
    Backends,
    /// `--disableVIP`: removes the VIPs.
    NoVip,
    /// Accepted but ignored, for the given reason.
    Nothing(&'static str),
}

/// A flag or variable that is set.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Override {
    name: String,
    key: Key,
    text: String,
}

impl Override {
    fn trimmed_text(&self) -> Value {
        Value::Text(self.text.trim().to_owned())
    }

    /// Writes this override, from the command line or the environment, into `top`, the top-level map of the file's YAML
    /// tree. The new entries get `line` as their line number. `are_backends_overridden` tells whether any override sets
    /// the load balancer's backends.
    ///
    /// Among the kinds of [`Key`], `Flag` means a boolean, and `Nothing` an override that is accepted but ignored.
    fn write_into(&self, top: &mut Vec<Entry>, line: u64, are_backends_overridden: bool) {
        match self.key {
            Key::Text(key) => set(top, key, line, self.trimmed_text()),
            Key::Vip(key) => {
                remove_vips(top);
                set(top, key, line, self.trimmed_text());
            }
            Key::Flag(key) => set(top, key, line, boolean(&self.text)),
            Key::LocalPeer => {
                if let Some(peer) = peers(&self.text, line).into_iter().next() {
                    set(top, "localPeer", line, peer);
                }
            }
            Key::RemotePeers => set(top, "remotePeers", line, list(peers(&self.text, line), line)),
            Key::Backends => {
                let backends = words::list(&self.text).map(|word| backend(word, line));
                set_balancer(top, "backends", line, list(backends, line));
            }
            // A load balancer's other keys apply only if the file has one, or if overriding the backends creates one.
            Key::Balancer(key) if has_balancer(top) || are_backends_overridden => {
                set_balancer(top, key, line, self.trimmed_text());
            }
            Key::BalancerFlag(key) if has_balancer(top) || are_backends_overridden => {
                set_balancer(top, key, line, boolean(&self.text));
            }
            Key::NoVip => {
                if words::boolean(&self.text) == Some(true) {
                    remove_vips(top);
                }
            }
            Key::Balancer(_) | Key::BalancerFlag(_) | Key::Nothing(_) => {}
        }
    }

    /// Returns an error message if this flag or environment variable is invalid. It checks only `--disableVIP` and the
    /// peer lists. Other values are validated with the file's YAML tree, after they have been merged into it.
    fn validation_error(&self, single_node: bool) -> Option<String> {
        match self.key {
            // `--disableVIP` is valid only on a single node.
            Key::NoVip => match words::boolean(&self.text) {
                None => Some(format!("{} is invalid: expected true or false", quote(&self.text))),
                Some(true) if !single_node => {
                    Some("requires --singleNode; multiple hosts need a VIP".to_owned())
                }
                Some(_) => None,
            },
            Key::LocalPeer | Key::RemotePeers => {
                let is_local = self.key == Key::LocalPeer;
                peer_list_error(&self.text, is_local)
            }
            _ => None,
        }
    }
}

/// The flags and variables that override the file; later ones win.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    items: Vec<Override>,
}

impl Overrides {
    /// Adds an override, unless its value is empty.
    pub fn add(&mut self, name: &str, key: Key, text: &str) {
        if !text.is_empty() {
            self.items.push(Override { name: name.to_owned(), key, text: text.to_owned() });
        }
    }

    /// Adds the known environment variables, looked up with `get`.
    pub fn add_variables(&mut self, get: impl Fn(&str) -> Option<String>) {
        for (name, key) in VARIABLES {
            // As in Go kube-vip, `vip_address` takes precedence over `address`.
            let is_superseded =
                name == "address" && get("vip_address").is_some_and(|vip| !vip.is_empty());
            if let Some(text) = get(name)
                && !is_superseded
            {
                self.add(name, key, &text);
            }
        }
    }

    /// Whether no override supplies a configuration value. Ignored overrides (`Nothing`) supply none, nor does
    /// `--disableVIP` (`NoVip`), which only removes values.
    pub fn is_empty(&self) -> bool {
        self.items.iter().all(|item| matches!(item.key, Key::Nothing(_) | Key::NoVip))
    }

    /// Writes the values of flags and environment variables into the file's YAML tree.
    ///
    /// Each gets a line number beyond those of any file, by which an error can later be traced back to it.
    pub(super) fn apply_to(&self, root: &mut Node) {
        let Value::Map(top) = &mut root.value else { return };

        // Variables come after flags, and so take precedence.
        let has_backends = self.has_backends();
        for (item, line) in self.items.iter().zip(FIRST_SYNTHETIC_LINE..) {
            item.write_into(top, line, has_backends);
        }
    }

    /// Returns a notice for each flag or variable that is ignored, either always or because `root`, the YAML tree with
    /// the overrides applied, has no load balancer.
    pub(super) fn notices(&self, root: &Node) -> Vec<String> {
        let has_balancer = matches!(&root.value, Value::Map(top) if has_balancer(top));

        let mut notices = Vec::new();
        for item in &self.items {
            let why = match item.key {
                Key::Nothing(why) => why,
                Key::Balancer(_) | Key::BalancerFlag(_) if !has_balancer => {
                    "ignored without a load balancer; also set its backends"
                }
                _ => continue,
            };
            notices.push(format!("{}: {why}", item.name));
        }
        notices
    }

    /// Errors in overrides that cannot be detected from the merged tree.
    pub(super) fn problems(&self, single_node: bool) -> Vec<Problem> {
        let mut problems = Vec::new();
        for item in &self.items {
            if let Some(message) = item.validation_error(single_node) {
                problems.push(Problem {
                    origin: Some(item.name.clone()),
                    line: None,
                    path: String::new(),
                    message,
                });
            }
        }
        problems
    }

    /// If a problem comes from a flag or environment variable, replaces its synthetic line number with that name.
    pub(super) fn with_origin(&self, mut problem: Problem) -> Problem {
        if let Some(line) = problem.line
            && let Some(item) = self.item_at_line(line)
        {
            problem.origin = Some(item.name.clone());
            problem.line = None;
        }
        problem
    }

    /// The override that has this synthetic line number; `None` for a line of the file.
    fn item_at_line(&self, line: u64) -> Option<&Override> {
        let index = line.checked_sub(FIRST_SYNTHETIC_LINE)?;
        self.items.get(usize::try_from(index).ok()?)
    }

    fn has_backends(&self) -> bool {
        self.items.iter().any(|item| item.key == Key::Backends)
    }
}

const NO_BGP: &str =
    "only `kube-vip manager` supports BGP; the VIP is announced by ARP and neighbour discovery";

/// The environment variables of Go kube-vip's `start` command.
const VARIABLES: [(&str, Key); 34] = [
    ("vip_interface", Key::Text("interface")),
    ("vip_address", Key::Vip("vip")),
    ("address", Key::Vip("address")),
    ("vip_cidr", Key::Text("vipCidr")),
    ("vip_arp", Key::Flag("gratuitousARP")),
    ("vip_singlenode", Key::Flag("singleNode")),
    ("vip_startleader", Key::Flag("startAsLeader")),
    ("vip_localpeer", Key::LocalPeer),
    ("vip_peers", Key::RemotePeers),
    ("vip_addpeerstolb", Key::Flag("addPeersAsBackends")),
    ("lb_backends", Key::Backends),
    ("lb_type", Key::Balancer("type")),
    ("lb_name", Key::Balancer("name")),
    ("lb_port", Key::Balancer("port")),
    ("lb_backendport", Key::Balancer("backendPort")),
    ("lb_bindtovip", Key::BalancerFlag("bindToVip")),
    ("lb_enable", Key::Flag("enableLoadBalancer")),
    ("vip_leaderelection", Key::Flag("enableLeaderElection")),
    ("vip_leaseduration", Key::Text("leaseDuration")),
    ("vip_renewdeadline", Key::Text("renewDeadline")),
    ("vip_retryperiod", Key::Text("retryPeriod")),
    ("bgp_enable", Key::Flag("enableBGP")),
    ("bgp_routerid", Key::Nothing(NO_BGP)),
    ("bgp_as", Key::Nothing(NO_BGP)),
    ("bgp_peeraddress", Key::Nothing(NO_BGP)),
    ("bgp_peeras", Key::Nothing(NO_BGP)),
    ("vip_packet", Key::Flag("enablePacket")),
    ("vip_packetproject", Key::Text("packetProject")),
    ("PACKET_AUTH_TOKEN", Key::Text("packetAPIKey")),
    ("prometheus_server", Key::Text("prometheusServer")),
    ("prometheus_details", Key::Flag("prometheusDetails")),
    ("health_check_port", Key::Text("healthCheckPort")),
    ("vip_configmap", Key::Nothing("only `kube-vip manager` uses Kubernetes")),
    ("vip_loglevel", Key::Nothing("has no effect; use --log-level or RUST_LOG")),
];

fn remove_vips(top: &mut Vec<Entry>) {
    top.retain(|entry| !entry.is("vip") && !entry.is("address"));
}

/// Sets `key` in a YAML map, replacing any existing entry.
fn set(map: &mut Vec<Entry>, key: &str, line: u64, value: Value) {
    // `sample config` prints the tree, and would quote a port that is text.
    let value = match &value {
        Value::Text(text) if key == "port" => {
            text.parse().map_or(value, |port: NonZeroU16| Value::Int(port.get().into()))
        }
        _ => value,
    };
    let entry = Entry { key: key.to_owned(), line, value: Node { line, value } };
    match map.iter_mut().find(|entry| entry.is(key)) {
        Some(old) => *old = entry,
        None => map.push(entry),
    }
}

fn set_text(map: &mut Vec<Entry>, key: &str, line: u64, text: &str) {
    set(map, key, line, Value::Text(text.to_owned()));
}

/// Builds a YAML list whose items all have the line number `line`.
fn list(items: impl IntoIterator<Item = Value>, line: u64) -> Value {
    Value::List(items.into_iter().map(|value| Node { line, value }).collect())
}

fn has_balancer(top: &[Entry]) -> bool {
    let Some(entry) = top.iter().find(|entry| entry.is("loadBalancers")) else { return false };
    matches!(&entry.value.value, Value::List(balancers) if !balancers.is_empty())
}

/// Sets a key of the first load balancer in the file's top-level map `top`, and creates one if there is none. Does
/// nothing if that entry is not a map, which validation reports later.
fn set_balancer(top: &mut Vec<Entry>, key: &str, line: u64, value: Value) {
    if !has_balancer(top) {
        let mut keys = Vec::new();
        // 8080 is the default of Go kube-vip's flag for this port.
        set_text(&mut keys, "port", line, "8080");
        let balancer = Node { line, value: Value::Map(keys) };
        set(top, "loadBalancers", line, Value::List(vec![balancer]));
    }

    if let Some(entry) = top.iter_mut().find(|entry| entry.is("loadBalancers"))
        && let Value::List(balancers) = &mut entry.value.value
        && let Some(first) = balancers.first_mut()
        && let Value::Map(keys) = &mut first.value
    {
        set(keys, key, line, value);
    }
}

/// Parses a boolean. Invalid input stays a string, for the reader to report.
fn boolean(text: &str) -> Value {
    words::boolean(text).map_or_else(|| Value::Text(text.trim().to_owned()), Value::Bool)
}

/// Converts comma-separated `id:address:port` entries to a YAML map for each peer, with the line number `line`. Entries
/// with the same id are merged into one peer with several addresses, and invalid ones are skipped.
fn peers(text: &str, line: u64) -> Vec<Value> {
    struct MergedPeer<'a> {
        id: &'a str,
        port: Option<&'a str>,
        addresses: Vec<&'a str>,
    }

    let mut merged: Vec<MergedPeer<'_>> = Vec::new();
    for PeerSpec { id, address, port } in words::list(text).filter_map(PeerSpec::parse) {
        match merged.iter_mut().find(|host| host.id == id) {
            Some(host) => host.addresses.push(address),
            None => merged.push(MergedPeer { id, port, addresses: vec![address] }),
        }
    }

    merged.iter().map(|host| peer(host.id, host.port, &host.addresses, line)).collect()
}

/// Builds the YAML map of one peer, as it would be written in a file.
fn peer(id: &str, port: Option<&str>, addresses: &[&str], line: u64) -> Value {
    let mut keys = Vec::new();
    set_text(&mut keys, "id", line, id);
    set_text(&mut keys, "address", line, &addresses.join(","));
    if let Some(port) = port {
        set_text(&mut keys, "port", line, port);
    }
    Value::Map(keys)
}

/// Converts a backend from a flag or variable, a URL or `address[:port]`, to a YAML map with the line number `line`.
/// Invalid text becomes the `address`, for validation to report later.
fn backend(word: &str, line: u64) -> Value {
    let mut keys = Vec::new();
    if word.contains("://") {
        set_text(&mut keys, "url", line, word);
    } else if let Some((address, port)) = address_and_port(word) {
        set_text(&mut keys, "address", line, address);
        if let Some(port) = port {
            set_text(&mut keys, "port", line, port);
        }
    } else {
        set_text(&mut keys, "address", line, word);
    }
    Value::Map(keys)
}
