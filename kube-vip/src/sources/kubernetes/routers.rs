//! Collects this node's BGP routers from the settings, a Secret and its Node's annotations.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, Ipv4Addr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube_vip_kubernetes::own_node::OwnNode;

use crate::config::{Password, Peer, Peering, Router, RouterAddress, Speaker};
use crate::settings::{Bgp, router_address, system as parse_as_number};
use crate::sources::links::Links;
use crate::text::{quote, words};

/// Returns this node's BGP sessions, and a notice if a Node annotation is missing or invalid.
///
/// The routers come from its Node's annotations, from the Secret, and from the settings. The last two count only if
/// their node selector matches. If a router occurs twice, the first wins.
pub(super) fn peerings(
    bgp: &Bgp,
    speaker: &Speaker,
    secret_routers: &[Router],
    node: Option<&OwnNode>,
) -> (Vec<Peering>, Option<String>) {
    let mut peerings = Vec::new();
    let mut notice = None;
    // The setting `bgp.annotations` is the prefix of the annotations' keys.
    if let Some(prefix) = &bgp.annotations
        && let Some(node) = node
    {
        let annotations =
            Annotations { prefix: prefix.trim_end_matches('/'), all: &node.annotations };
        match annotations.peerings(bgp, speaker) {
            Ok(annotated) => peerings = annotated,
            Err(error) => notice = Some(error),
        }
    }

    for router in secret_routers.iter().chain(&bgp.routers) {
        if selects_node(router, node) {
            add_if_new(&mut peerings, Peering { speaker: speaker.clone(), router: router.clone() });
        }
    }
    (peerings, notice)
}

fn selects_node(router: &Router, node: Option<&OwnNode>) -> bool {
    let Some(node) = node else { return router.nodes.is_empty() };
    router.nodes.iter().all(|term| term.is_met(&node.labels))
}

/// Adds a session, unless there is one with the same router.
pub(super) fn add_if_new(peerings: &mut Vec<Peering>, new: Peering) {
    if !peerings.iter().any(|peering| peering.router.is_at(&new.router)) {
        peerings.push(new);
    }
}

/// Returns this node's local BGP settings with the router ID filled in. That is the configured one, or else the IPv4
/// address of `bgp_routerinterface`, or else a default derived from this node.
///
/// # Errors
/// `bgp_routerinterface` has no IPv4 address.
pub(super) fn speaker(bgp: &Bgp, local: &Peer, links: &Links) -> Result<Speaker, String> {
    let router_id = if let Some(id) = as_router_id(bgp.speaker.router_id.into()) {
        id
    } else if let Some(name) = &bgp.router_interface {
        interface_router_id(name, links).ok_or_else(|| {
            format!("{} has no IPv4 address on this node; set bgp_routerid", quote(name))
        })?
    } else {
        default_router_id(bgp.speaker.source_address, local)
    };

    Ok(Speaker { router_id, ..bgp.speaker.clone() })
}

fn interface_router_id(name: &str, links: &Links) -> Option<Ipv4Addr> {
    let link = links.get(name)?;
    link.addresses.iter().find_map(|address| as_router_id(address.addr()))
}

/// Chooses a BGP router ID for the `local` node: the `source` address of its sessions or one of its own, if that is
/// IPv4. Otherwise the ID is a hash of the node's name, which RFC 6286 allows.
pub(super) fn default_router_id(source: Option<IpAddr>, local: &Peer) -> Ipv4Addr {
    for address in source.iter().chain(&local.addresses) {
        if let Some(id) = as_router_id(*address) {
            return id;
        }
    }

    let mut hasher = DefaultHasher::new();
    local.id.hash(&mut hasher);
    let hash = hasher.finish() as u32;
    // The first octet is kept between 1 and 127, so the ID is neither zero nor multicast.
    Ipv4Addr::from((hash >> 1) | (1 << 24))
}

fn as_router_id(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(v4) if !v4.is_loopback() && !v4.is_unspecified() => Some(v4),
        _ => None,
    }
}

/// A Node's annotations as Equinix Metal's controller writes them: `PREFIX/NAME`, or `PREFIX/bgp-peers-N-NAME`.
struct Annotations<'a> {
    prefix: &'a str,
    all: &'a BTreeMap<String, String>,
}

impl Annotations<'_> {
    /// Builds the BGP sessions that the Node's annotations describe. Each `peer-ip` annotation starts a group of
    /// annotations with a common prefix. `default_speaker` supplies the local settings that a group does not override.
    fn peerings(&self, bgp: &Bgp, default_speaker: &Speaker) -> Result<Vec<Peering>, String> {
        let mut peerings = Vec::new();
        // `all` has the Node's annotations. `group_of` returns `None` for every key but a `peer-ip`.
        for group in self.all.keys().filter_map(|key| self.group_of(key)) {
            let speaker = self.speaker(group, default_speaker)?;
            for router in self.routers(group)? {
                // Apply the default next hop for routes whose IP version differs from the session's.
                let router = bgp.other_family.apply(router);
                peerings.push(Peering { speaker: speaker.clone(), router });
            }
        }

        if peerings.is_empty() {
            return Err(self.missing("peer-ip"));
        }
        Ok(peerings)
    }

    /// If `key` is a `peer-ip` annotation, returns the name prefix that it shares with the other annotations for the
    /// same BGP peers. That is either `bgp-peers-N-` or empty.
    fn group_of<'k>(&self, key: &'k str) -> Option<&'k str> {
        let name = key.strip_prefix(self.prefix)?.strip_prefix('/')?;
        let group = name.strip_suffix("peer-ip")?;

        let is_valid = group.is_empty() || group.starts_with("bgp-peers-");
        is_valid.then_some(group)
    }

    /// Returns the local BGP settings for one `group` of Node annotations: `default_speaker`, with the annotated AS
    /// number and source address. An IPv4 source address is also the router ID.
    ///
    /// `group` is the prefix that the annotations' names share, such as `bgp-peers-0-` in `bgp-peers-0-src-ip`.
    fn speaker(&self, group: &str, default_speaker: &Speaker) -> Result<Speaker, String> {
        let source = self.read(group, "src-ip", router_address)?;
        let router_id = match source {
            Some(IpAddr::V4(address)) => address,
            _ => default_speaker.router_id,
        };

        Ok(Speaker {
            local_as: self.required(group, "node-asn", parse_as_number)?,
            router_id,
            source_address: source.or(default_speaker.source_address),
            ..default_speaker.clone()
        })
    }

    /// Builds a BGP router for each address in the `peer-ip` annotation of one `group` of Node annotations.
    fn routers(&self, group: &str) -> Result<Vec<Router>, String> {
        let remote_as = self.required(group, "peer-asn", parse_as_number)?;
        let password = self.read(group, "bgp-pass", parse_password)?.flatten();
        let is_multihop = self.read(group, "peer-multi-hop", parse_boolean)?.unwrap_or(false);
        let addresses = self.required(group, "peer-ip", parse_addresses)?;

        let routers = addresses.into_iter().map(|address| Router {
            password: password.clone(),
            ttl: is_multihop.then_some(Router::MULTIHOP_TTL),
            ..Router::new(RouterAddress::Numbered(address), Some(remote_as))
        });
        Ok(routers.collect())
    }

    /// Parses the Node annotation `name` of a `group` of BGP peers. If the group lacks it, the value of the first group
    /// applies, and then the one without a group. Returns `None` if none exists.
    fn read<T>(
        &self,
        group: &str,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        for group in [group, "bgp-peers-0-", ""] {
            let key = format!("{}/{group}{name}", self.prefix);
            let Some(text) = self.all.get(&key) else { continue };

            let value =
                parse(text.trim()).map_err(|why| format!("this Node's annotation {key}: {why}"))?;
            return Ok(Some(value));
        }
        Ok(None)
    }

    fn required<T>(
        &self,
        group: &str,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<T, String> {
        self.read(group, name, parse)?.ok_or_else(|| self.missing(name))
    }

    fn missing(&self, name: &str) -> String {
        format!("waiting for this Node's annotation {}/{name}", self.prefix)
    }
}

fn parse_password(text: &str) -> Result<Option<Password>, String> {
    let bytes = STANDARD.decode(text).map_err(|_| "invalid base64")?;
    Password::new(&bytes)
}

fn parse_boolean(text: &str) -> Result<bool, String> {
    words::boolean(text).ok_or_else(|| format!("{} is not true or false", quote(text)))
}

fn parse_addresses(text: &str) -> Result<Vec<IpAddr>, String> {
    words::list(text).map(router_address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::resolve;
    use crate::testing::link;

    fn bgp(more: &[(&str, &str)]) -> Bgp {
        let usual =
            [("bgp_enable", "true"), ("svc_enable", "true"), ("annotation", "metal.example")];
        let words = usual.iter().chain(more).map(|(name, it)| ((*name).into(), (*it).into()));
        resolve(&Vec::new(), &words.collect(), None).manager().unwrap().bgp.unwrap()
    }

    fn node(annotations: &[(&str, &str)]) -> OwnNode {
        let annotations =
            annotations.iter().map(|(key, it)| (format!("metal.example/{key}"), (*it).into()));
        OwnNode { labels: [("rack".into(), "a".into())].into(), annotations: annotations.collect() }
    }

    fn told(bgp: &Bgp, node: Option<&OwnNode>) -> (Vec<String>, Option<String>) {
        let (peerings, notice) = peerings(bgp, &bgp.speaker, &[], node);
        let line = |Peering { speaker, router }: Peering| {
            format!(
                "{} {} > {} {}",
                speaker.router_id,
                speaker.local_as,
                router.address,
                router.remote_as.unwrap()
            )
        };
        (peerings.into_iter().map(line).collect(), notice)
    }

    #[test]
    fn listed_routers_are_independent_of_annotations() {
        let peers = "10.0.0.7:7,10.0.0.8:8::::nodes=rack=a,10.0.0.9:9::::nodes=rack=b";
        let bgp = bgp(&[("bgp_peers", peers), ("bgp_routerid", "1.1.1.1")]);
        let [all, rack] =
            ["1.1.1.1 65000 > 10.0.0.7 7", "1.1.1.1 65000 > 10.0.0.8 8"].map(String::from);
        assert_eq!(told(&bgp, None), (vec![all.clone()], None));
        let whole = [
            ("peer-ip", "10.0.1.1, 10.0.1.2"),
            ("node-asn", "1"),
            ("peer-asn", "2"),
            ("src-ip", "10.0.1.9"),
        ];
        for (annotations, notice) in [
            (&[][..], "waiting for this Node's annotation metal.example/peer-ip"),
            (&whole[..2], "waiting for this Node's annotation metal.example/peer-asn"),
            (
                &[&whole[..], &[("bgp-pass", "hush!")]].concat(),
                "this Node's annotation metal.example/bgp-pass: invalid base64",
            ),
        ] {
            assert_eq!(
                told(&bgp, Some(&node(annotations))),
                (vec![all.clone(), rack.clone()], Some(notice.to_owned()))
            );
        }
        let (found, notice) = told(&bgp, Some(&node(&whole)));
        assert_eq!(
            (&found[..2], &found[2..], notice),
            (
                &["10.0.1.9 1 > 10.0.1.1 2", "10.0.1.9 1 > 10.0.1.2 2"].map(String::from)[..],
                &[all, rack][..],
                None
            )
        );
    }

    #[test]
    fn numbered_groups_inherit_from_the_first() {
        let bgp = bgp(&[]);
        let node = node(&[
            ("bgp-peers-0-node-asn", "1"),
            ("bgp-peers-0-peer-asn", "2"),
            ("bgp-peers-0-peer-ip", "10.0.1.1"),
            ("bgp-peers-0-bgp-pass", "aHVzaA=="),
            ("bgp-peers-0-peer-multi-hop", "true"),
            ("bgp-peers-1-peer-ip", "fd00::1"),
            ("bgp-peers-1-peer-asn", "3"),
        ]);
        let (found, _) = peerings(&bgp, &bgp.speaker, &[], Some(&node));
        let of = |it: &Peering| (it.router.remote_as, it.router.ttl, it.router.password.clone());
        let hush = Password::new(b"hush").unwrap();
        assert!(
            found.iter().map(of).eq([(Some(2), Some(50), hush.clone()), (Some(3), Some(50), hush)])
        );
    }

    #[test]
    fn the_router_id_is_the_first_of_setting_interface_address_and_name() {
        let links = Links::from([("lo".to_owned(), link(1, &["127.0.0.1/8", "10.9.9.9/32"]))]);
        let id = |settings: &[(&str, &str)], name: &str, address: &str| {
            let local = Peer {
                id: name.into(),
                addresses: vec![address.parse().unwrap()],
                port: 1,
                pods: Vec::new(),
            };
            speaker(&bgp(settings), &local, &links).map(|it| it.router_id.to_string())
        };
        let lo = ("bgp_routerinterface", "lo");
        assert_eq!(id(&[lo, ("bgp_routerid", "1.1.1.1")], "a", "10.0.0.1").unwrap(), "1.1.1.1");
        assert_eq!(id(&[lo], "a", "10.0.0.1").unwrap(), "10.9.9.9");
        assert_eq!(id(&[], "a", "10.0.0.1").unwrap(), "10.0.0.1");
        assert_ne!(id(&[], "a", "fd00::1"), id(&[], "b", "fd00::2"));
        assert!(id(&[("bgp_routerinterface", "eth9")], "a", "10.0.0.1").is_err());
    }
}
