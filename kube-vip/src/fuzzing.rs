//! Fuzzing entry points for every parser of external input.
//!
//! No entry point may panic on any input.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

pub use kube_vip_bgp::fuzzing::{bfd, bgp};
use kube_vip_common::probe::{Message, WORDS};
pub use kube_vip_kubernetes::fuzzing::{pool, registry};
pub use kube_vip_quorum::fuzzing::{question, state, stream};
use kube_vip_quorum::transport::Secrets;
pub use kube_vip_upnp::fuzzing::upnp;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;

use crate::config::Config;
use crate::drivers::dataplane;
use crate::drivers::dataplane::ebpf::cgroup::root::mounts;
pub use crate::drivers::peers::fuzzing::peer;
pub use crate::drivers::proxy::fuzzing::http;
pub use crate::election::kubernetes::group::claim;
use crate::file::{self, Overrides};
use crate::linux::frames;
pub use crate::linux::netfilter::{conntrack, rule};
use crate::settings::{File, Words, resolve};
use crate::sources;
pub use crate::sources::kubernetes::fuzzing::cluster;
use crate::status::{Status, Style, holder_of, render};

pub type Entry = fn(&[u8]);

/// Every entry by the name of its fuzz target.
pub const ENTRIES: &[(&str, Entry)] = &[
    ("answer", answer),
    ("bfd", bfd),
    ("bgp", bgp),
    ("claim", claim),
    ("cluster", cluster),
    ("config", config),
    ("conntrack", conntrack),
    ("dhcp", dhcp),
    ("event", event),
    ("frame", frame),
    ("http", http),
    ("import", import),
    ("lock", lock),
    ("mountinfo", mountinfo),
    ("netlink", netlink),
    ("peer", peer),
    ("pool", pool),
    ("probe", probe),
    ("question", question),
    ("registry", registry),
    ("rule", rule),
    ("saved", saved),
    ("secret", secret),
    ("settings", settings),
    ("state", state),
    ("status", status),
    ("stream", stream),
    ("upnp", upnp),
    ("vrrp", vrrp),
    ("wireguard", wireguard),
];

/// Fuzzes the parsing of a backend's response to an HTTP health check. A status has at most three digits.
pub fn answer(bytes: &[u8]) {
    if let Some(status) = sources::health::http_status(bytes) {
        assert!(status < 1000);
    }
}

/// Fuzzes the parsing of the configuration file. Errors must fit on one line.
pub fn config(bytes: &[u8]) {
    if let Err(error) = Config::parse_bytes(bytes, "f", "host") {
        assert!(!error.to_string().contains('\n'));
    }
}

/// Fuzzes the import of a keepalived or HAProxy file. The result must be a valid configuration, unless it lists
/// problems under `undecided`, which makes it invalid on purpose.
pub fn import(bytes: &[u8]) {
    /// An environment in which every file has the fuzzed content, and every name resolves.
    struct OneFile<'a>(&'a [u8]);

    impl file::import::Environment for OneFile<'_> {
        fn read(&self, _: &Path) -> std::io::Result<Vec<u8>> {
            Ok(self.0.to_vec())
        }

        fn glob(&self, pattern: &Path) -> Vec<PathBuf> {
            vec![pattern.to_owned()]
        }

        fn resolve(&self, _: &str) -> Option<IpAddr> {
            Some([192, 0, 2, 1].into())
        }
    }

    let result = file::import::import(&["f".into()], &Overrides::default(), &OneFile(bytes));
    if let Ok(imported) = result
        && !imported.yaml.contains("\nundecided:")
    {
        Config::parse(&imported.yaml, "f", "host").expect(&imported.yaml);
    }
}

/// Fuzzes the decoding of VRRP advertisements over IPv4 and IPv6. One that decodes must survive encoding it again.
pub fn vrrp(bytes: &[u8]) {
    for host in [IpAddr::from([1u8; 4]), IpAddr::from([1u8; 16])] {
        let decode = |bytes: &[u8]| kube_vip_vrrp::Advertisement::decode(bytes, host, host);
        if let Ok(advertisement) = decode(bytes) {
            assert_eq!(decode(&advertisement.encode(host, host)), Ok(advertisement));
        }
    }
}

/// Fuzzes the parsing of DHCP replies, of the frames that carry them, and of recorded leases.
pub fn dhcp(bytes: &[u8]) {
    kube_vip_dhcp::fuzzing::dhcp(bytes);
    crate::features::dhcp::dhcp_record(bytes);
    let _ = crate::features::dhcp::parse_frame(bytes);
}

/// Fuzzes the parsing of the Secret with WireGuard tunnels, and of a userspace WireGuard device's statistics.
pub fn wireguard(bytes: &[u8]) {
    let (tunnels, errors) = kube_vip_config::wireguard::parse(bytes, &[]);
    assert!(tunnels.len() + errors.len() > 0);
    // An error fits on one line, and never quotes a base64 key, which would end with `=`.
    assert!(!errors.concat().contains(['\n', '=']));
    let _ = crate::features::wireguard::parse_stats(&String::from_utf8_lossy(bytes));
}

/// Fuzzes the decoding of an event from the eBPF programs' ring buffer.
pub fn event(bytes: &[u8]) {
    if let Some(event) = dataplane::event(bytes) {
        let _ = format!("{event:?} {}", event.address.to_ip());
    }
}

/// Fuzzes the parsing of the ARP and NDP frames that duplicate address detection receives. A frame that announces the
/// parsed IP and MAC addresses must parse to the same ones.
pub fn frame(bytes: &[u8]) {
    if let Some((address, mac)) = frames::claim(bytes) {
        let announced = match address {
            IpAddr::V4(v4) => frames::claim(&frames::arp_reply(mac, v4)),
            IpAddr::V6(v6) => frames::claim(&frames::neighbour_advertisement(mac, v6)),
        };
        assert_eq!(announced, Some((address, mac)));
    }
}

/// Fuzzes the parsing of a lock file.
pub fn lock(bytes: &[u8]) {
    let _ = holder_of(bytes).to_string();
}

/// Fuzzes the parsing of `/proc/self/mountinfo`, which contains user-chosen names.
pub fn mountinfo(bytes: &[u8]) {
    let _ = mounts(&String::from_utf8_lossy(bytes));
}

/// Fuzzes the decoding of a peer's probe request or reply. One that decodes must survive encoding it again.
pub fn probe(bytes: &[u8]) {
    let Some(bytes) = bytes.first_chunk::<{ WORDS * 4 }>() else {
        return;
    };

    // A message consists of four-byte words.
    let mut words = [[0; 4]; WORDS];
    for (word, bytes) in words.iter_mut().zip(bytes.chunks(4)) {
        word.copy_from_slice(bytes);
    }

    if let Some(message) = Message::read(words) {
        assert_eq!(Message::read(message.words()), Some(message));
    }
}

/// Fuzzes the handling of a netlink message about links, addresses, routes or neighbours.
pub fn netlink(bytes: &[u8]) {
    let Ok(message) = NetlinkMessage::<RouteNetlinkMessage>::deserialize(bytes) else {
        return;
    };
    if let NetlinkPayload::InnerMessage(message) = message.payload {
        let _ = sources::neighbours::read(&message);
        let _ = sources::links::assemble(vec![message.clone()], vec![message]);
    }
}

/// Fuzzes the parsing of a file of saved state: its framing, and each format of Kubernetes objects that it may hold.
pub fn saved(bytes: &[u8]) {
    crate::linux::state_file::fuzz(bytes);
    kube_vip_kubernetes::fuzzing::saved_part(bytes);
}

/// Fuzzes the parsing of the file with the shared secrets. Valid secrets must survive formatting, and errors must not
/// leak the file's contents.
pub fn secret(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    match text.parse::<Secrets>() {
        Ok(secrets) => assert_eq!(secrets.text().parse(), Ok(secrets)),
        Err(error) => {
            let error = error.to_string();
            // A short word could be part of the error by chance.
            assert!(text.split_whitespace().all(|word| word.len() < 20 || !error.contains(word)));
        }
    }
}

/// Fuzzes the settings of `kube-vip manager`. The input is its configuration file, and each `name: value` line is also
/// passed as a flag and as an environment variable. Errors must fit on one line.
pub fn settings(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let pairs = text.lines().filter_map(|line| line.split_once(": "));
    let words: Words = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();

    let settings = resolve(&words, &words, Some(&File::parse("f", &text)));
    if let Err(problems) = settings.manager() {
        assert!(problems.iter().all(|problem| !problem.to_string().contains('\n')));
    }
}

/// Fuzzes the parsing and rendering of a status response from the control socket.
pub fn status(bytes: &[u8]) {
    if let Ok(status) = serde_json::from_slice::<Status>(bytes) {
        let _ = render(&status, Style { wide: false, colour: false });
        let _ = render(&status, Style { wide: true, colour: true });
    }
}
