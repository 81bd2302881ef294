//! The annotations that choose which connections are translated.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use lab::{Server, Services};

use super::{OTHER_PORT, PORT, by_role, run_pod, serve, server, vips};

pub(super) fn filters(cluster: &mut Services) -> Result<()> {
    let vips = vips(112);
    serve(cluster, "some", vips, "Cluster")?;
    let [owner, other, _] = by_role(cluster, vips[0])?;
    let pod = run_pod(cluster, owner, "some")?;
    let [node, c1, c2, other] = [owner, "c1", "c2", other].map(|it| cluster.lab.host(it));
    let _servers = [Server::on_port(c2, PORT)?, Server::on_port(other, PORT)?];
    let targets = [(c1, PORT), (c1, OTHER_PORT), (c2, PORT), (other, PORT)];
    let only_c2 = &*format!("{}/32, {}/128", c2.v4(), c2.v6());
    // Whether each target sees the VIP, for IPv4 and IPv6.
    for (annotation, expected) in [
        (("egress-internal", "true"), ["yyyn", "yyyn"]),
        (("egress-destination-ports", "tcp:9001, UDP:9001,sctp:1"), ["nynn", "nynn"]),
        (("egress-allowed-networks", only_c2), ["nnyn", "nnyn"]),
        (("egress-denied-networks", only_c2), ["yynn", "yynn"]),
        (("egress-no-internal-traffic", "true"), ["yyyy", "yyyy"]),
        (("egress-detect-api-server", "true"), ["yynn", "yyyn"]),
        (("egress-ipv6", "false"), ["yyyn", "nnnn"]),
    ] {
        cluster.annotate("some", &[annotation])?;
        for (vip, expected) in vips.into_iter().zip(expected) {
            for ((host, port), sees_vip) in targets.into_iter().zip(expected.chars()) {
                let source = if sees_vip == 'y' { vip } else { node.address_like(vip) };
                pod.expect_source(SocketAddr::new(host.address_like(vip), port), source)
                    .context(annotation.0)?;
            }
        }
        cluster.annotate("some", &[(annotation.0, "")])?;
    }
    cluster.annotate("some", &[("egress-denied-networks", "10.0.0.0/33")])?;
    cluster.expect_event("some", "InvalidAnnotation", "10.0.0.0/33")?;
    pod.expect_source(server(cluster, vips[0]), vips[0])?;
    cluster.annotate("some", &[("egress-denied-networks", ""), ("egress", "ture")])?;
    cluster.expect_event("some", "InvalidAnnotation", "ture")?;
    pod.expect_source(server(cluster, vips[0]), vips[0])?;
    cluster.expect_all_pods(vips[0])
}

pub(super) fn documented(cluster: &mut Services) -> Result<()> {
    let page = include_str!("../../../docs/egress.md");
    let manifest =
        page.split("```").find_map(|it| it.strip_prefix("yaml")).context("no example")?;
    let [vip, _] = vips(113);
    let manifest = manifest.replace("192.168.0.60", &vip.to_string());
    cluster.admin.apply(&manifest)?;
    cluster.admin.apply(&manifest.replace("billing", "copy"))?;
    run_pod(cluster, "n3", "copy")?.expect_source(server(cluster, vip), vip)?;
    ensure!(!cluster.status_of("n3")?["services"].to_string().contains("PortTaken"));
    let pod = run_pod(cluster, "n2", "billing")?;
    pod.expect_source(server(cluster, vip), vip)?;
    let report =
        cluster.lab.host("n2").shell(&format!("{} doctor || true", lab::program()?.display()))?;
    ensure!(!report.is_empty() && !report.contains("port 9"), "{report}");
    cluster
        .lab
        .host("n2")
        .shell("nft list tables | grep -E 'egress|relay' | xargs -L1 nft delete")?;
    pod.expect_source(server(cluster, vip), vip).map(drop)
}
