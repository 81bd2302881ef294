//! Connections to the API server and etcd that stay open but deliver nothing.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, ApiProxy, ApiServer, Etcd, Host, Lab, OwnerPoller, Relay, Services, Topology, User,
    VIPS, eventually, go_account, managing, who_has,
};

/// Far below the 295 s after which kube-runtime gives up on a watch.
const TIMEOUT: Duration = Duration::from_secs(45);
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const WEB: &str = "10.77.0.110";

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// n1 connects directly, n2 through a TCP proxy, and n3 through a proxy that terminates HTTP/1.
#[test]
fn watches_and_requests_recover_from_a_silent_api_server() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?;
    lab.pod_network()?;
    Services::without_agents(lab)?.explain(|cluster| {
        let lab::Kubernetes { server, admin, lab, .. } = &**cluster;
        let (direct, user) = (server.address(), go_account(server, admin)?);
        let proxied = SocketAddr::new(direct.ip(), 6444);
        let relays = [
            Relay::start(server.host(), proxied, direct)?,
            Relay::start(lab.host("n3"), loopback(6444), direct)?,
        ];
        let _gate = ApiProxy::start(lab.host("n3"), server.credentials(), 6444)?;
        for (node, address) in NODES.into_iter().zip([direct, proxied, ApiProxy::address()]) {
            let path = cluster.server.credentials().kubeconfig(node, address, &user)?;
            cluster.start_agent(node, &[("k8s_config_file", &path.to_string_lossy())])?;
        }
        let questions = OwnerPoller::start(cluster.lab.host("c1"), WEB.parse()?)?;
        let pod = cluster.run_pod("n1", "web")?;
        let annotations = |ip| format!("annotations: {{kube-vip.io/loadbalancerIPs: {ip}}}");
        cluster.serve("web", "web", &annotations(WEB))?;
        cluster.expect_ingress("web", &[WEB])?;
        expect_backend(cluster)?;
        expect_idle(cluster)?;
        expect_few_connections(cluster.lab.host("n1"))?;

        drop_open_connections(cluster.lab.host("n1"), cluster.server.host())?;
        relays.iter().for_each(Relay::silence_open);
        let since = Instant::now();
        cluster.end_pod(&pod)?;
        cluster.run_pod("n2", "web")?;
        cluster.serve("new", "web", &annotations("10.77.0.111"))?;
        expect_backend(cluster)?;
        println!("all views recovered after {:?}", since.elapsed());
        cluster.expect_all_pods(WEB.parse()?)?;
        cluster.expect_ingress("new", &["10.77.0.111"])?;
        questions.finish().map(drop)
    })
}

/// Waits until all agents balance to the only Pod.
fn expect_backend(cluster: &Services) -> Result<()> {
    let pod = cluster.pods()[0].host().v4().to_string();
    eventually(TIMEOUT, "the Pod as backend", || {
        NODES.iter().try_for_each(|node| {
            let found = cluster.status_of(node)?["frontends"][0]["backends"][0]["address"].clone();
            ensure!(found == *pod, "{node} has {found} instead of {pod}");
            Ok(())
        })
    })
}

/// A healthy idle watch is never relisted, and over HTTP/2 it costs no request at all.
fn expect_idle(cluster: &Services) -> Result<()> {
    let count = |(node, verb): (&str, &str)| -> Result<u64> {
        let requests = cluster.status_of(node)?["kubernetes"]["requests"].take();
        let requests = requests.as_array().context("no requests")?.iter();
        let matching = requests.filter(|it| it["resource"] == "services" && it["verb"] == verb);
        Ok(matching.filter_map(|it| it["count"].as_u64()).sum())
    };
    let kinds = [("n1", "watch"), ("n2", "watch"), ("n3", "list")];
    let counts = || kinds.into_iter().map(count).collect::<Result<Vec<_>>>();
    let before = counts()?;
    std::thread::sleep(Duration::from_secs(11));
    let after = counts()?;
    ensure!(before == after, "requests at rest: {before:?} became {after:?}");
    Ok(())
}

/// Two for watching and renewing Leases, and one for everything else.
fn expect_few_connections(node: &Host) -> Result<()> {
    eventually(TIMEOUT, "few connections", || {
        let sockets = node.run(&["ss", "-Htn", "state", "established", "dport", "6443"])?;
        ensure!(sockets.lines().count() <= 3, "{sockets}");
        Ok(())
    })
}

/// As if the API server behind the node's open connections had lost power.
fn drop_open_connections(node: &Host, server: &Host) -> Result<()> {
    let sockets = node.run(&["ss", "-Htn", "dport", "6443"])?;
    let ports = sockets.lines().filter_map(|it| it.split_whitespace().nth(3)?.rsplit(':').next());
    let (ports, ip) = (ports.collect::<Vec<_>>().join(","), node.v4());
    let rules = format!(
        "table ip silence {{
         chain i {{ type filter hook input priority 0; ip saddr {ip} tcp sport {{{ports}}} drop; }}
         chain o {{ type filter hook output priority 0; ip daddr {ip} tcp dport {{{ports}}} drop; }}
         }}"
    );
    server.run(&["nft", &rules]).map(drop)
}

#[test]
fn a_stale_view_fails_readiness_but_keeps_liveness_and_the_control_plane_route() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let node = lab.host("n1");
    let server = ApiServer::start(node)?;
    server.register(node, true)?;
    let address = SocketAddr::from((node.v4(), 6444));
    let relay = Relay::start(node, address, server.address())?;
    let kubeconfig = server.credentials().kubeconfig("relay", address, &User::Admin)?;
    let table = [
        ("vip_routingtable", "true"),
        ("vip_arp", "false"),
        ("vip_leaderelection", "false"),
        ("address", "10.99.0.1"),
    ];
    let agent = Agent::start_as(node, "", &managing(node, &kubeconfig, &table))?;
    let page = |path| node.page(loopback(2112), path);
    let expect = |stale: bool| {
        let result = eventually(TIMEOUT, &format!("stale: {stale}"), || {
            let (code, reason) = page("/readyz")?;
            ensure!(code == if stale { 503 } else { 200 }, "/readyz: {code} {reason}");
            ensure!(
                reason.contains("stale view") == stale && agent.status()?["ready"] == !stale,
                "{reason}"
            );
            let name = "kube_vip_api_watch_stale_seconds{resource=\"services\"} ";
            let metrics = page("/metrics")?.1;
            let value =
                metrics.lines().find_map(|it| it.strip_prefix(name)).context("no metric")?;
            ensure!((value != "0") == stale, "{name}{value}");
            ensure!(
                metrics.contains("kube_vip_condition{code=\"ApiUnreachable\"") == stale,
                "{metrics}"
            );
            ensure!(page("/healthz")?.0 == 200, "the liveness probe fails");
            ensure!(node.shell("ip route show table 198")?.contains("10.99.0.1"), "no route");
            Ok(())
        });
        result.with_context(|| agent.log())
    };
    expect(false)?;
    relay.silence_all();
    expect(true)?;
    relay.silence_open();
    expect(false)
}

#[test]
fn an_election_by_etcd_replaces_silent_connections() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let (node, client) = (lab.host("n1"), lab.host("c1"));
    let _etcd = Etcd::start(client)?;
    let relay = Relay::start(node, loopback(2379), (client.v4(), 2379).into())?;
    let flags = ["--leaderElectionType", "etcd", "--etcdEndpoints", "127.0.0.1:2379"];
    let launch = managing(node, "/nonexistent".as_ref(), &[("svc_enable", "false")]).flags(&flags);
    let agent = Agent::start_as(node, "", &launch)?;
    let expect = |owners: usize| {
        let result = eventually(TIMEOUT, "the number of owners", || {
            ensure!(who_has(client, VIPS[0])?.len() == owners, "expected {owners}");
            Ok(())
        });
        result.with_context(|| agent.log())
    };
    expect(1)?;
    relay.silence_all();
    expect(0)?;
    relay.silence_open();
    expect(1)
}
