//! Services beside dnsmasq.

use std::net::{IpAddr, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Case, Connection, Intervals, Services, eventually, expect_one_owner, has_bpf};

use super::{
    DUAL_STACK, IPV4, TIMEOUT, annotated, annotation, cluster, delete, dnsmasq, expect_leases,
    expect_macvlans, lab, leased, owner, resolve, senders,
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

const CASES: [(&str, Case); 4] = [
    ("first lease and release", first_lease),
    ("shared macvlanName", shared_macvlan),
    ("dynamic DNS", dynamic_dns),
    ("failover and restart without the server", failover),
];

#[test]
fn leases_belong_to_services() -> Result<()> {
    cluster(lab(3)?, &[("enable_service_security", "true")])?.cases(&CASES)
}

#[test]
fn leases_belong_to_services_without_bpf() -> Result<()> {
    lab::without_bpf(|| cluster(lab(3)?, &[("svc_election", "true")])?.cases(&CASES))
}

#[test]
fn one_bad_service_or_reply_disturbs_no_other() -> Result<()> {
    let settings = [("svc_dhcp_limit", "3"), ("pools_enable", "true")];
    cluster(lab(2)?, &settings)?.cases(&[
        ("invalid annotations and limits", refusals),
        ("malformed reply, address in use", bad_offers),
        ("pool", pool),
    ])
}

fn first_lease(cluster: &mut Services) -> Result<()> {
    let server = dnsmasq(&cluster.lab, &[])?;
    let own_client = |node: &lab::Host| {
        node.in_net(|| Ok([UdpSocket::bind("0.0.0.0:68")?, UdpSocket::bind("[::]:546")?]))
    };
    let _ports = cluster.lab.nodes().map(own_client).collect::<Result<Vec<_>>>()?;
    cluster.serve(
        "web",
        "web",
        &annotated(&[DUAL_STACK, "loadbalancerHostname=web", "requestedIP=10.77.0.123"]),
    )?;
    let vips = leased::<2>(cluster, "web")?;
    ensure!(annotation(cluster, "web", "requestedIP")? == format!("10.77.0.123,{}", vips[1]));
    let (mac, leases) = (annotation(cluster, "web", "hwaddr")?, expect_leases(&server, &vips)?);
    ensure!(mac.starts_with("00:00:6c:") && leases[0][1] == mac, "{mac}: {leases:?}");
    ensure!(
        leases[0][4] == "77:65:62" && leases[1][4] == "00:02:00:00:00:01:77:65:62",
        "not Go's IDs: {leases:?}"
    );

    // The lease, the status and the annotations have not waited for Pods.
    NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
    let owner = owner(&cluster.lab, &vips, &mac, "")?;
    let uid = cluster.service("web")?["metadata"]["uid"].take();
    expect_macvlans(
        &cluster.lab,
        &[&format!("{owner}/vip-{:.8}", uid.as_str().context("no UID")?)],
    )?;
    cluster
        .lab
        .nodes()
        .try_for_each(|node| node.shell("ip neigh flush dev eth0 to 10.77.0.201").map(drop))?;
    for vip in vips {
        cluster.expect_all_pods(vip)?;
        let client = cluster.lab.host("c1");
        Connection::open(client, (vip, 80).into())?.upload(1 << 20)?;
        let neighbour = client.shell(&format!("ping -c1 -W5 {vip} && ip neigh show {vip}"))?;
        ensure!(neighbour.contains(&mac), "{neighbour}");
        ensure!(cluster.lab.owner_of(cluster.lab.host(&owner).address_like(vip))? == owner);
    }
    let status = cluster.agent(&owner).cli(&["status"])?;
    println!("{status}");
    ensure!(status.lines().filter(|it| it.contains(&mac) && it.ends_with("bound")).count() == 2);
    ensure!(NODES.iter().all(|node| !cluster.agent(node).log().contains("conflict")));

    delete(cluster, "web")?;
    expect_leases(&server, &[])?;
    expect_macvlans(&cluster.lab, &[])
}

fn shared_macvlan(cluster: &mut Services) -> Result<()> {
    const MAC: &str = "02:ab:00:00:00:07";
    let server = dnsmasq(&cluster.lab, &["log-dhcp"])?;
    cluster.run_pod("n1", "web")?;
    let older = |annotations: &[&str]| {
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: older, namespace: kube-public, {}}}, \
             spec: {{type: LoadBalancer, ports: [{{port: 82}}]}}}}",
            annotated(annotations)
        )
    };
    cluster.admin.apply(&older(&[]))?;
    // Creation times have whole seconds.
    sleep(Duration::from_secs(1));
    let metadata = annotated(&[
        "macvlanName=shared",
        "hwaddr= 02-AB-00-00-00-07",
        "dhcp-broadcast=true",
        "rp_filter=2",
    ]);
    cluster.serve_with("a", "web", &metadata, "loadBalancerIP: 0.0.0.0")?;
    let [vip] = leased(cluster, "a")?;
    ensure!(server.log().contains("broadcast response"), "{}", server.log());
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: b, namespace: default, {}}}, \
         spec: {{type: LoadBalancer, selector: {{app: web}}, ports: [{{port: 81, targetPort: 8080}}]}}}}",
        annotated(&[IPV4, "macvlanName=shared"])
    ))?;
    ensure!(leased(cluster, "b")? == [vip]);
    let before = server.log().len();
    cluster.admin.apply(&older(&[IPV4, "macvlanName=shared"]))?;
    sleep(Duration::from_secs(2));
    ensure!(
        leased(cluster, "a")? == [vip] && !server.log()[before..].contains("DHCPRELEASE"),
        "{}",
        server.log()
    );
    cluster.admin.delete("/api/v1/namespaces/kube-public/services/older")?;
    let node = owner(&cluster.lab, &[vip], MAC, "")?;
    ensure!(
        cluster.lab.host(&node).shell("cat /proc/sys/net/ipv4/conf/shared/rp_filter")?.trim()
            == "2"
    );
    cluster.expect_all_pods(vip)?;

    delete(cluster, "a")?;
    sleep(Duration::from_secs(1));
    eventually(TIMEOUT, "the other Service", || {
        Connection::open(cluster.lab.host("c1"), (vip, 81).into())?.who()
    })?;
    ensure!(!server.log()[before..].contains("DHCPRELEASE"), "{}", server.log());
    delete(cluster, "b")?;
    expect_leases(&server, &[]).map(drop)
}

fn dynamic_dns(cluster: &mut Services) -> Result<()> {
    let server = dnsmasq(&cluster.lab, &[])?;
    cluster.lab.host("c1").use_dns(cluster.lab.host("x2"))?;
    cluster.run_pod("n2", "web")?;
    for (service, addresses) in [("a", "loadbalancerIPs=shop.lab.test"), ("shop", DUAL_STACK)] {
        cluster.serve(service, "web", &annotated(&[addresses, "ddns=true"]))?;
        let vips = resolve::<2>(cluster.lab.host("c1"), "shop.lab.test")?;
        ensure!(leased(cluster, service)? == vips);
        vips.iter().try_for_each(|vip| cluster.expect_all_pods(*vip))?;
        delete(cluster, service)?;
        expect_leases(&server, &[])?;
    }
    let example =
        include_str!("../../../docs/dhcp.md").split("```").nth(1).context("no example")?;
    cluster.admin.apply(example.trim_start_matches("yaml"))?;
    let [vip] = resolve(cluster.lab.host("c1"), "web.lab.test")?;
    eventually(TIMEOUT, "the documented Service", || {
        Connection::open(cluster.lab.host("c1"), (vip, 80).into())?.who()
    })?;
    delete(cluster, "web")?;
    expect_leases(&server, &[]).map(drop)
}

fn failover(cluster: &mut Services) -> Result<()> {
    let server = dnsmasq(&cluster.lab, &[])?;
    NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
    cluster.serve("web", "web", &annotated(&[DUAL_STACK, "macvlanName=web0"]))?;
    let (vips, mac) = (leased::<2>(cluster, "web")?, annotation(cluster, "web", "hwaddr")?);
    let leases = expect_leases(&server, &vips)?;
    drop(server);
    let intervals = has_bpf().then(|| Intervals::start(&cluster.lab)).transpose()?;
    let takeover = |cluster: &Services, old: &str| -> Result<String> {
        owner(&cluster.lab, &vips, &mac, old)?;
        vips.iter().try_for_each(|vip| cluster.expect_all_pods(*vip))?;

        let new = owner(&cluster.lab, &vips, &mac, old)?;
        let states = cluster.status_of(&new)?["dhcp"].take();
        // Every 5 s, a node asks the absent server to renew a lease.
        let has_lease = |index: usize| {
            ["bound", "renewing"].iter().any(|state| states[index]["state"] == *state)
        };
        ensure!(has_lease(0) && has_lease(1), "{states}");
        Ok(new)
    };
    let first = takeover(cluster, "")?;
    cluster.agent(&first).process().freeze()?;
    let second = takeover(cluster, &first).context("after a freeze")?;
    // A new address makes the kernel send MLD reports.
    let provoke = || {
        cluster.lab.host(&first).shell("ip addr add fd99::7/128 dev web0 nodad; sleep 1").map(drop)
    };
    ensure!(
        !senders(&cluster.lab, &mac, provoke)?.contains(&first),
        "{first} still sends from {mac}"
    );
    cluster.agent(&first).process().thaw()?;
    expect_macvlans(&cluster.lab, &[&format!("{second}/web0")])?;

    cluster.agent(&second).process().kill()?;
    takeover(cluster, &second).context("after a kill")?;
    for node in NODES.into_iter().filter(|it| *it != second) {
        ensure!(cluster.agent(node).stop()?.success());
    }
    NODES.iter().try_for_each(|node| cluster.agent(node).restart())?;
    let last = takeover(cluster, "").context("after a restart of all agents")?;
    expect_macvlans(&cluster.lab, &[&format!("{last}/web0")])?;

    let server = dnsmasq(&cluster.lab, &[])?;
    // The first field is the expiry, which a renewal may already have changed.
    for (before, after) in leases.iter().zip(expect_leases(&server, &vips)?) {
        ensure!(before[1..] == after[1..], "{before:?} became {after:?}");
    }
    delete(cluster, "web")?;
    expect_leases(&server, &[]).context("the server must see the same client")?;
    intervals.map_or(Ok(()), |it| expect_one_owner(&it.finish()?))
}

fn refusals(cluster: &mut Services) -> Result<()> {
    let server = dnsmasq(&cluster.lab, &[])?;
    cluster.run_pod("n1", "web")?;
    cluster.serve("a", "web", &annotated(&[IPV4, "loadbalancerHostname=web"]))?;
    let [vip] = leased(cluster, "a")?;
    let stolen = format!("hwaddr={}", annotation(cluster, "a", "hwaddr")?);
    let [n1, n2] = ["n1", "n2"].map(|node| format!("hwaddr={}", cluster.lab.host(node).mac()));
    let cases = [
        ("b", "hwaddr=01:00:5e:00:00:01", "InvalidAnnotation", "unicast MAC"),
        ("c", "serviceVLAN=eth0.4095", "InvalidAnnotation", "from 1 to 4094"),
        ("d", "loadbalancerHostname=N1", "DHCPRefused", "belongs to a node"),
        ("e", "loadbalancerHostname=web", "DHCPRefused", "another Service"),
        ("f", &stolen, "DHCPRefused", "belongs to another Service"),
        ("g", &n1, "DHCPRefused", "belongs to a node"),
        ("h", &n2, "DHCPRefused", "belongs to a node"),
        ("i", "macvlanName=eth0", "TooMany", "svc_dhcp_limit"),
    ];
    cases
        .iter()
        .try_for_each(|(name, it, ..)| cluster.serve(name, "web", &annotated(&[IPV4, it])))?;
    cases
        .iter()
        .try_for_each(|(name, _, reason, note)| cluster.expect_event(name, reason, note))?;
    delete(cluster, "h")?;
    cluster.expect_event("i", "DHCPRefused", "eth0 already exists")?;
    expect_leases(&server, &[vip])?;
    cluster.expect_all_pods(vip)?;
    ["e", "f", "a"].iter().try_for_each(|name| delete(cluster, name))?;
    expect_leases(&server, &[]).map(drop)
}

fn bad_offers(cluster: &mut Services) -> Result<()> {
    let server = dnsmasq(&cluster.lab, &[])?;
    cluster.run_pod("n1", "web")?;
    let taken: [IpAddr; 2] = ["10.77.0.125".parse()?, "fd77::1125".parse()?];
    let (host, [v4, v6]) = (cluster.lab.host("x2"), taken);
    cluster.lab.host("x1").shell(&format!(
        "ip addr add {v4} dev eth0; ip addr add {v6} dev eth0 nodad preferred_lft 0"
    ))?;
    let loopback_yiaddr = "table ip mangle { chain out { type filter hook output priority 0; \
        udp sport 67 @th,192,32 set 0x7f000001; }; }\n";
    host.feed(&["nft", "-f", "-"], loopback_yiaddr)?;
    cluster.serve("a", "web", &annotated(&[IPV4, &format!("requestedIP={v4}")]))?;
    cluster.serve("b", "web", &annotated(&["loadbalancerIPs=::", &format!("requestedIP={v6}")]))?;
    cluster.expect_event("a", "DHCPInvalidReply", "not a usable unicast address")?;
    host.shell("nft delete table ip mangle")?;
    for (service, taken) in ["a", "b"].into_iter().zip(taken) {
        cluster.expect_event(service, "DHCPAddressInUse", &taken.to_string())?;
        let [vip] = leased(cluster, service)?;
        ensure!(vip != taken && server.log().lines().any(|it| it.contains("DHCPDECLINE")));
        cluster.expect_all_pods(vip)?;
        delete(cluster, service)?;
    }
    expect_leases(&server, &[]).map(drop)
}

fn pool(cluster: &mut Services) -> Result<()> {
    let server = dnsmasq(&cluster.lab, &[])?;
    cluster.run_pod("n1", "web")?;
    cluster.admin.apply(
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: kubevip, namespace: kube-system}, \
         data: {cidr-global: 0.0.0.0/32}}",
    )?;
    ["a", "b"].iter().try_for_each(|name| cluster.serve(name, "web", ""))?;
    let vips = [leased::<1>(cluster, "a")?[0], leased::<1>(cluster, "b")?[0]];
    expect_leases(&server, &vips)?;
    vips.iter().try_for_each(|vip| cluster.expect_all_pods(*vip))
}
