//! The recipes, and the Kubernetes objects of the reference. The lab's server stands in for the applications.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use lab::{Connection, MetalLb, Server, ask_by_datagram, eventually};

use super::cluster::Cluster;
use super::kubernetes::on_one_link;
use super::{TIMEOUT, Terminal as _, with_lab_addresses};

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");
const RECIPES: &str = include_str!("../../../docs/guides/recipes.md");

#[test]
fn the_recipes_are_served_and_the_documented_objects_are_valid() -> Result<()> {
    Cluster::test(on_one_link()?, |cluster| {
        validate_reference(cluster)?;

        let (ingress, _ingress_server) = run_pod(cluster, "n1", "ingress", 8443)?;
        let (dns, _dns_server) = run_pod(cluster, "n2", "dns", 53)?;
        let (http3, _http3_server) = run_pod(cluster, "n1", "http3", 8443)?;
        let (primary, _primary_server) = run_pod(cluster, "n1", "postgres", 5432)?;
        let (replica, _replica_server) = run_pod(cluster, "n2", "postgres", 5432)?;
        cluster.run(&format!("kubectl label pod {primary} role=primary"))?;

        cluster.follow("first-service", "## Install")?;
        for object in objects(RECIPES) {
            cluster.services.admin.apply(&with_lab_addresses(object))?;
        }

        expect_tcp(cluster, "192.168.0.215:80", &ingress)?;
        expect_tcp(cluster, "192.168.0.215:443", &ingress)?;
        expect_tcp(cluster, "192.168.0.213:53", &dns)?;
        expect_udp(cluster, "192.168.0.213:53", &dns)?;
        expect_tcp(cluster, "192.168.0.212:443", &http3)?;
        expect_udp(cluster, "192.168.0.212:443", &http3)?;

        let mut connection = expect_tcp(cluster, "192.168.0.214:5432", &primary)?;
        cluster.run(&format!("kubectl label pod {primary} role-"))?;
        cluster.run(&format!("kubectl label pod {replica} role=primary"))?;
        expect_tcp(cluster, "192.168.0.214:5432", &replica)?;
        connection.echo("still at the former primary")
    })
}

/// The page's code blocks that hold Kubernetes objects.
fn objects(page: &str) -> Vec<&str> {
    page.split("```")
        .filter_map(|block| block.strip_prefix("yaml\n"))
        .filter(|block| block.starts_with("apiVersion:"))
        .collect()
}

/// Uses a dry run, because the pages reuse names and addresses.
fn validate_reference(cluster: &mut Cluster) -> Result<()> {
    MetalLb::install_crds(&cluster.services, None)?;
    cluster.run("kubectl create namespace shop")?;

    let mut pages = String::new();
    for entry in fs::read_dir(DOCS)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "md") {
            pages.push_str(&fs::read_to_string(path)?);
        }
    }

    let manifest = objects(&pages).join("---\n");
    let command = format!("kubectl create --dry-run=server -f - <<'END'\n{manifest}END\n");
    cluster.run(&command).map(drop)
}

/// Starts a Pod that listens on `port` as well as 8080. Returns its name and that server.
fn run_pod(cluster: &mut Cluster, node: &str, app: &str, port: u16) -> Result<(String, Server)> {
    let name = cluster.services.run_pod(node, app)?;
    let pod = cluster.services.pods().last().context("no Pod")?;
    Ok((name, Server::on_port(pod.host(), port)?))
}

/// Waits for a connection that reaches `pod` with the client's address.
fn expect_tcp(cluster: &Cluster, frontend: &str, pod: &str) -> Result<Connection> {
    let client = cluster.services.lab.host("c1");
    let target: SocketAddr = with_lab_addresses(frontend).parse()?;

    eventually(TIMEOUT, frontend, || {
        let mut connection = Connection::open(client, target)?;
        let reply = connection.who()?;
        ensure!(reply.host == pod, "{} answered instead of {pod}", reply.host);
        ensure!(reply.client.ip() == client.v4(), "the Pod sees {}", reply.client);
        Ok(connection)
    })
}

fn expect_udp(cluster: &Cluster, frontend: &str, pod: &str) -> Result<()> {
    let client = cluster.services.lab.host("c1");
    let target: SocketAddr = with_lab_addresses(frontend).parse()?;

    eventually(TIMEOUT, frontend, || {
        let reply = ask_by_datagram(client, target, 0)?;
        ensure!(reply.host == pod, "{} answered instead of {pod}", reply.host);
        ensure!(reply.client.ip() == client.v4(), "the Pod sees {}", reply.client);
        Ok(())
    })
}
