//! Addresses from real DHCP servers, which run on x2.

mod control_plane;
mod go;
mod lifecycle;
mod outage;
mod servers;
mod services;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Capture, Daemon, Host, Lab, Services, Topology, eventually, has_bpf};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

const DUAL_STACK: &str = "loadbalancerIPs=0.0.0.0,::";
const IPV4: &str = "loadbalancerIPs=0.0.0.0";

const RANGES: [&str; 3] =
    ["dhcp-range=10.77.0.110,10.77.0.140,1h", "dhcp-range=fd77::1100,fd77::11ff,64,1h", "no-ping"];

fn lab(nodes: usize) -> Result<Lab> {
    Lab::new(&Topology::bridge(nodes, 1)?.and("x1")?.and("x2")?)
}

/// Nodes with strict reverse-path filtering, and agents with a read-only `/proc/sys`, as in a container.
fn cluster(lab: Lab, settings: &[(&str, &str)]) -> Result<Services> {
    const READ_ONLY: &str = "mount --bind -o ro /proc/sys /proc/sys; exec \"$@\"";
    const GO: [&str; 5] =
        ["setpriv", "--inh-caps", "-all", "--bounding-set", "-all,+net_admin,+net_raw"];
    lab.nodes().try_for_each(|node| node.sysctl(&[("net.ipv4.conf.all.rp_filter", "1")]))?;
    let words = [
        &["unshare", "--mount", "sh", "-ec", READ_ONLY, "sh"][..],
        if has_bpf() { &[] } else { &GO },
    ]
    .concat();
    Services::launch(lab, settings, |launch| launch.through(&words))
}

fn dnsmasq(lab: &Lab, more: &[&str]) -> Result<Daemon> {
    Daemon::dnsmasq(lab.host("x2"), &[&RANGES, more].concat())
}

/// The metadata for annotations that are written as `NAME=VALUE`.
pub(crate) fn annotated(annotations: &[&str]) -> String {
    let all: Vec<_> = annotations
        .iter()
        .map(|it| format!("kube-vip.io/{}'", it.replacen('=', ": '", 1)))
        .collect();
    format!("annotations: {{{}}}", all.join(", "))
}

fn annotation(cluster: &Services, service: &str, name: &str) -> Result<String> {
    let value =
        &cluster.service(service)?["metadata"]["annotations"][format!("kube-vip.io/{name}")];
    Ok(value.as_str().with_context(|| format!("{service} has no {name}"))?.to_owned())
}

/// Waits until a Service's status has `N` addresses.
fn leased<const N: usize>(cluster: &Services, service: &str) -> Result<[IpAddr; N]> {
    eventually(TIMEOUT, "leased addresses", || {
        let found =
            cluster.ingress(service)?.iter().map(|it| it.parse()).collect::<Result<Vec<_>, _>>()?;
        found[..].try_into().with_context(|| format!("{service} has {found:?}"))
    })
}

pub(crate) fn delete(cluster: &Services, service: &str) -> Result<()> {
    cluster.admin.delete(&format!("/api/v1/namespaces/default/services/{service}"))
}

/// The nodes that send frames from `mac` during `work`. Replies alone cannot tell two owners of a MAC address apart.
fn senders(lab: &Lab, mac: &str, work: impl FnOnce() -> Result<()>) -> Result<BTreeSet<String>> {
    let captures =
        lab.nodes().map(|node| Capture::of_host(lab, node.name())).collect::<Result<Vec<_>>>()?;
    work()?;
    let mut senders = BTreeSet::new();
    for (node, capture) in lab.nodes().zip(captures) {
        if capture.finish()?.iter().any(|it| !it.sent && it.seen.from.to_string() == mac) {
            senders.insert(node.name().to_owned());
        }
    }
    Ok(senders)
}

/// Waits until a node other than `old` answers for the addresses with `mac`.
fn owner(lab: &Lab, vips: &[IpAddr], mac: &str, old: &str) -> Result<String> {
    let ask = || {
        vips.iter().try_for_each(|vip| {
            let answer = lab::owner(lab.host("c1"), *vip)?;
            ensure!(answer.to_string() == mac, "{vip} is at {answer}, not at {mac}");
            Ok(())
        })
    };
    eventually(TIMEOUT, "an owner", || {
        senders(lab, mac, ask)?.into_iter().find(|it| it != old).context(old.to_owned())
    })?;
    let now = senders(lab, mac, ask)?;
    assert!(now.len() == 1, "two owners of {mac}: {now:?}");
    now.into_iter().find(|node| node != old).with_context(|| format!("{old} answers again"))
}

/// Waits until the nodes have exactly these macvlans, as `NODE/LINK`.
fn expect_macvlans(lab: &Lab, expected: &[&str]) -> Result<()> {
    eventually(TIMEOUT, "macvlans", || {
        let mut found = Vec::new();
        for node in lab.nodes() {
            let links: Vec<Value> =
                serde_json::from_str(&node.shell("ip -j link show type macvlan")?)?;
            found.extend(
                links
                    .iter()
                    .filter_map(|it| Some(format!("{}/{}", node.name(), it["ifname"].as_str()?))),
            );
        }
        ensure!(found == expected, "{found:?} instead of {expected:?}");
        Ok(())
    })
}

/// Waits until the server has leased exactly these addresses, and returns their leases in that order.
fn expect_leases(server: &Daemon, expected: &[IpAddr]) -> Result<Vec<[String; 5]>> {
    eventually(TIMEOUT, "the server's leases", || {
        let mut leases = server.leases()?;
        leases.sort_by_key(|lease| expected.iter().position(|it| it.to_string() == lease[2]));
        ensure!(
            leases.iter().map(|it| it[2].clone()).eq(expected.iter().map(ToString::to_string)),
            "{leases:?}"
        );
        Ok(leases)
    })
    .with_context(|| server.log())
}

/// Waits until the host's resolver has `N` addresses for a name; IPv4 comes first.
fn resolve<const N: usize>(host: &Host, name: &str) -> Result<[IpAddr; N]> {
    eventually(TIMEOUT, name, || {
        let answer = host.run(&["getent", "ahosts", name])?;
        let found: BTreeSet<IpAddr> =
            answer.split_whitespace().filter_map(|it| it.parse().ok()).collect();
        Vec::from_iter(found)[..].try_into().context(answer)
    })
}
