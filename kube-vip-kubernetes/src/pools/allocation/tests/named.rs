//! Named pools, by our rules and by MetalLB's.

use super::*;
use crate::pools::policy::Kind;
use crate::pools::policy::tests::after;

/// A Service from words: `NAME=VALUE` for MetalLB's annotations, and for `status`, `port`, `spec`, `label`, `local`
/// and `dual`.
fn described(words: &str) -> Service {
    let mut all = json!({});
    for (key, value) in words.split_whitespace().map(|word| word.split_once('=').unwrap()) {
        merge(
            &mut all,
            match key {
                "status" => {
                    json!({ "status": { "loadBalancer": { "ingress": [{ "ip": value }] } } })
                }
                "port" => json!({ "spec": { "ports": [{ "port": 80, "protocol": value }] } }),
                "spec" => json!({ "spec": { "loadBalancerIP": value } }),
                "label" => json!({ "metadata": { "labels": { value: "" } } }),
                "local" => {
                    json!({ "spec": { "externalTrafficPolicy": "Local", "selector": { "app": value } } })
                }
                "dual" => {
                    json!({ "spec": { "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": value } })
                }
                _ if key.contains('/') => json!({ "metadata": { "annotations": { key: value } } }),
                _ => {
                    json!({ "metadata": { "annotations": { format!("metallb.universe.tf/{key}"): value } } })
                }
            },
        );
    }
    service(all)
}

#[test]
fn a_pool_is_chosen_by_annotation_then_by_priority() {
    let pools = [
        ("pool-all", "10.0.0.9, 10.0.0.5"),
        ("pool-asked", "{addresses: 10.0.1.0/31, autoAssign: false}"),
        ("pool-bank", "{addresses: 10.0.2.1, namespaces: bank}"),
        ("pool-gold", "{addresses: 10.0.3.1, serviceSelector: gold, priority: 1}"),
    ];
    for (name, words, expected) in [
        ("a", "", "10.0.0.9"),
        ("a", "kube-vip.io/pool=asked", "10.0.1.1"),
        ("a", "status=10.0.1.1", "10.0.1.1"),
        ("a", "address-pool=asked status=10.0.1.0", "10.0.1.0"),
        ("a", "address-pool=bank", "-"),
        ("a", "address-pool=none", "-"),
        ("bank/a", "", "10.0.2.1"),
        ("bank/a", "label=gold", "10.0.3.1"),
        (
            "a",
            "kube-vip.io/pool=asked kube-vip.io/loadbalancerIPs=10.0.0.9 kube-vip.io/from-pool=10.0.0.9",
            "10.0.1.1",
        ),
    ] {
        assert_eq!(given(&pools, &[(name, described(words))]), expected, "{name} {words}");
    }
    let many = ["bank/a", "bank/b", "bank/c", "bank/d"].map(|it| (it, described("")));
    assert_eq!(given(&pools, &many), "10.0.2.1 10.0.0.9 10.0.0.5 -");
}

#[test]
fn metallbs_request_is_honoured_and_leaves_the_spec_empty() {
    let adopted =
        "spec=10.0.0.85 kube-vip.io/loadbalancerIPs=10.0.0.85 kube-vip.io/from-pool=10.0.0.85";
    for more in ["", "status=10.0.0.85", adopted] {
        let service = described(&format!("loadBalancerIPs=10.0.0.85 {more}"));
        let fields =
            &run(&[("cidr-global", "10.0.0.80/28")], &[("a", service)]).updates[&name("a")];
        assert_eq!(
            (fields.addresses.as_deref(), &fields.load_balancer_ip),
            (Some("10.0.0.85"), &None),
            "{more}"
        );
    }
}

/// The statuses after one pass; `-` is an empty one.
fn statuses(policy: &Policy, services: &str) -> String {
    let names = ["a", "b", "c"].map(name);
    let services = BTreeMap::from_iter(names.into_iter().zip(services.split('|').map(described)));
    let Allocation { updates: wanted, .. } =
        allocate(services.iter(), policy, |_| true, std::iter::empty());
    let shown = services.iter().map(|(name, service)| {
        let written = wanted.get(name).and_then(|it| it.status.as_ref());
        let all = written.map_or(&service.ingress_ips, |it| &it.0).iter().map(IpAddr::to_string);
        all.reduce(|all, next| format!("{all},{next}")).unwrap_or("-".into())
    });
    Vec::from_iter(shown).join(" ")
}

#[test]
fn metallbs_rules_apply_to_the_status() {
    let pools = [
        (Kind::AddressPool, "a", "addresses: [10.0.0.0/28]"),
        (Kind::AddressPool, "b", "addresses: [10.0.1.0/28, 'fd00::/126'], avoidBuggyIPs: true"),
    ];
    let policy = after(&Policy::default(), &pools);
    for (services, expected) in [
        ("|spec=10.0.0.0|status=10.0.0.1", "10.0.0.2 10.0.0.0 10.0.0.1"),
        ("address-pool=a metallb.io/address-pool=b status=10.0.0.1", "10.0.1.1"),
        ("status=10.0.9.9|loadBalancerIPs=10.0.9.8|loadBalancerIPs=fd00::1", "10.0.0.0 - -"),
        ("loadBalancerIPs=10.0.0.3 spec=10.0.0.3|loadBalancerIPs=x status=10.0.0.4", "- 10.0.0.4"),
        ("spec=10.0.0.3|status=10.0.0.3|kube-vip.io/loadbalancerIPs=10.0.0.3", "- 10.0.0.3 -"),
        (
            "allow-shared-ip=k|allow-shared-ip=k port=UDP|allow-shared-ip=k",
            "10.0.0.0 10.0.0.0 10.0.0.1",
        ),
        ("allow-shared-ip=k local=a|allow-shared-ip=k local=b port=UDP", "10.0.0.0 10.0.0.1"),
        ("dual=PreferDualStack|dual=RequireDualStack address-pool=a", "10.0.1.1,fd00:: -"),
        ("dual=PreferDualStack status=10.0.1.5", "10.0.1.5,fd00::"),
        ("dual=RequireDualStack status=10.0.0.5", "10.0.1.1,fd00::"),
    ] {
        assert_eq!(statuses(&policy, services), expected, "{services}");
    }
    let incomplete = after(&policy, &[pools[0], (Kind::AddressPool, "c", "addresses: [10.0.9]")]);
    assert_eq!(statuses(&incomplete, "status=10.0.9.9"), "10.0.9.9");
    assert_eq!(
        statuses(&after(&policy, &[]), "status=10.0.0.5|spec=10.0.0.6|"),
        "10.0.0.5 10.0.0.6 -"
    );
}
