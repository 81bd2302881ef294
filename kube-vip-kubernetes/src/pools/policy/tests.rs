use serde_json::{Value, json};

use super::listing::{AnyObject, Listing, Listings};
use super::*;

/// An object's kind, name and `spec` in YAML.
type Written<'a> = (Kind, &'a str, &'a str);

fn listings(keys: &[(&str, &str)], objects: &[Written<'_>]) -> Listings {
    let data = BTreeMap::from_iter(keys.iter().copied());
    let objects = [objects, &[(Kind::ConfigMap, "kubevip", "")]].concat();
    let of = |kind| {
        let all = objects.iter().filter(|it| it.0 == kind).map(|(_, name, spec)| {
            let spec: Value = serde_saphyr::from_str(&format!("{{{spec}}}")).unwrap();
            let object = AnyObject::deserialize(json!({ "spec": spec, "data": data })).unwrap();
            ((*name).to_owned(), object.reduce(kind).unwrap())
        });
        (kind, Listing::Objects(all.collect()))
    };
    Listings(Kind::METALLB.into_iter().chain([Kind::ConfigMap, Kind::Pod]).map(of).collect())
}

pub(in crate::pools) fn from_keys(keys: &[(&str, &str)]) -> Policy {
    accept::next(&Policy::default(), &listings(keys, &[]), None)
}

pub(in crate::pools) fn after(last: &Policy, objects: &[Written<'_>]) -> Policy {
    accept::next(last, &listings(&[], objects), Some("metallb-system"))
}

fn problems(policy: &Policy) -> String {
    Vec::from_iter(policy.problems.iter().map(ToString::to_string)).join("\n")
}

const POOL: Written<'_> = (Kind::AddressPool, "a", "addresses: [10.0.0.0/28]");
const PEER: &str = "myASN: 1, peerASN: 2, peerAddress: 10.1.1.1";

#[test]
fn a_pool_can_be_written_in_many_ways() {
    let clean = from_keys(&[("pool-a", "10.0.0.1-10.0.0.9,fd00::/120")]).definitions;
    assert_eq!(clean.pools["a"].ranges.len(), 2);
    for text in [
        "\u{feff} 10.0.0.1 - 10.0.0.9, FD00::/120,\r\n",
        "10.0.0.1-10.0.0.9\nfd00::/120",
        "- 10.0.0.1-10.0.0.9 # LAN\r\n- fd00::/120",
        "{addresses: [10.0.0.1-10.0.0.9, 'fd00::/120'], autoAssign: 'True', nodes: }",
    ] {
        assert_eq!(from_keys(&[("pool-a", text)]).definitions, clean, "{text:?}");
    }
}

#[test]
fn an_invalid_key_keeps_its_last_version_and_disturbs_no_other() {
    let last = from_keys(&[("pool-a", "10.0.0.0/28"), ("pool-b", "10.0.1.0/28")]);
    for (text, expected) in [
        ("", "addresses: missing"),
        ("10.0.0/28", "invalid entry"),
        ("10.0.0.0/16", "it overlaps pool b"),
        ("{addresses: 10.0.0.1, announce: l2}", "announce: \"l2\" is invalid"),
        ("{addresses: 10.0.0.1, nodes: {zone: a}}", "nodes: expected a label selector"),
        ("{addresses", "invalid YAML"),
        (&"[".repeat(30_000), "invalid YAML"),
        (&" ".repeat(40_000), "longer than"),
    ] {
        let next = accept::next(
            &last,
            &listings(&[("pool-a", text), ("pool-b", "10.0.1.0/28")], &[]),
            None,
        );
        assert!(problems(&next).contains(expected), "{}", problems(&next));
        assert_eq!(next.definitions, last.definitions);
    }
    let swapped = listings(&[("pool-b", "10.0.0.0/28"), ("pool-a", "10.0.1.0/28")], &[]);
    assert_eq!(problems(&accept::next(&last, &swapped, None)), "");
}

#[test]
fn an_invalid_object_keeps_its_last_version() {
    let valid = [
        POOL,
        (Kind::BgpPeer, "a", PEER),
        (Kind::BgpAdvertisement, "a", ""),
        (Kind::L2Advertisement, "a", ""),
    ];
    let last = after(&Policy::default(), &valid);
    assert_eq!(problems(&last), "");
    for (index, more, expected) in [
        (0, "serviceAllocation: {priority: -1}", "serviceAllocation: invalid value"),
        (1, "holdTime: 1s", "holdTime must be at least 3 s"),
        (1, "bfdProfile: gone", "no valid BFDProfile"),
        (1, "passwordSecret: {name: gone}", "no basic-auth Secret"),
        (1, "interface: eth0", "exactly one of peerAddress"),
        (2, "communities: [gold]", "invalid BGP community"),
        (3, "zones: [a]", "the field \"zones\" is not supported"),
        (
            3,
            "nodeSelectors: [{matchExpressions: [{key: a, operator: In}]}]",
            "invalid use of \"In\"",
        ),
    ] {
        let (mut objects, spec) = (valid, format!("{more}, {}", valid[index].2));
        objects[index].2 = &spec;
        let next = after(&last, &objects);
        assert!(problems(&next).contains(expected), "{}", problems(&next));
        assert_eq!(next.definitions, last.definitions);
    }
}

#[test]
fn missing_permissions_are_named_and_leave_everything_to_metallb() {
    let mut listings = listings(&[], &[POOL]);
    listings.0.extend([Kind::Community, Kind::Pod].map(|kind| (kind, Listing::Forbidden)));
    let policy = accept::next(&Policy::default(), &listings, Some("metallb-system"));
    assert!(
        problems(&policy)
            .starts_with("no RBAC permission to list and watch communities.metallb.io, pods;")
    );
    assert!(policy.metallb.unwrap().holds_link());
}

#[test]
fn the_record_has_format_1_and_no_password() {
    let selector = "[{matchLabels: {a: b}}]";
    let mut definitions = after(&Policy::default(), &[
        POOL,
        (Kind::BfdProfile, "a", ""),
        (Kind::BgpPeer, "a", &format!("{PEER}, bfdProfile: a, holdTime: 1m")),
        (Kind::BgpPeer, "private", &format!("{PEER}, password: x")),
        (Kind::BgpAdvertisement, "a", "ipAddressPools: [a], peers: [a], communities: ['1:2']"),
        (Kind::L2Advertisement, "a", &format!("nodeSelectors: {selector}, preferredNodeSelectors: [{{weight: 5, preference: {{}}}}]")),
    ]).definitions;
    let written = record::encode(&definitions).unwrap();
    definitions.peers.remove("private");
    for text in [&written, include_str!("format-1.json")] {
        assert_eq!(serde_json::from_str::<Definitions>(text).unwrap(), definitions, "{written}");
    }
}

#[test]
fn rbac_rules_name_each_watched_metallb_resource() {
    let watched = Kind::METALLB.map(|kind| kind.resource().plural);
    assert_eq!(watched, kube_vip_types::pools::METALLB_RESOURCES);
}
