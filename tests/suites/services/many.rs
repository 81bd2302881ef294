//! Changes to one Service among hundreds, which exercise incremental updates and chunked status.

use super::*;

/// Exceeds both one status chunk and the size up to which `FILTER` is rewritten in full.
const OTHERS: usize = 260;

fn other(number: usize) -> String {
    format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: s{number}, namespace: default, annotations: \
         {{kube-vip.io/loadbalancerIPs: 10.78.{}.{}, kube-vip.io/allow-reconcile-without-endpoints: 'true'}}}}, \
         spec: {{type: LoadBalancer, allocateLoadBalancerNodePorts: false, ports: [{{port: 80}}]}}}}",
        number / 250,
        number % 250 + 1
    )
}

fn has(host: &Host, address: &str) -> Result<bool> {
    Ok(host.run(&["ip", "-o", "address"])?.contains(&format!(" {address}/")))
}

#[test]
fn one_of_many_services_is_added_moved_and_deleted() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        cluster.admin.apply(&(0..OTHERS).map(other).collect::<Vec<_>>().join("\n---\n"))?;
        for node in NODES {
            cluster.run_pod(node, "web")?;
        }
        let count = |list: &serde_json::Value| list.as_array().map_or(0, Vec::len);
        for node in NODES {
            eventually(TIMEOUT, "all Services in the status", || {
                let status = cluster.status_of(node)?;
                let counts = ["services", "frontends"].map(|list| count(&status[list]));
                ensure!(counts == [OTHERS; 2] && count(&status["vips"]) >= OTHERS, "{counts:?}");
                Ok(())
            })?;
        }

        let (first, second) = (WEB[0], "10.77.0.111");
        cluster.serve("web", "web", &annotated(&[first]))?;
        cluster.expect_all_pods(first.parse()?)?;
        let name = cluster.lab.owner_of(first.parse()?)?;
        let owner = cluster.lab.host(&name).clone();
        let expect_held = |address: &str, wanted: bool| {
            eventually(TIMEOUT, "the owner's addresses", || {
                ensure!(has(&owner, address)? == wanted, "{address} held: {}", !wanted);
                Ok(())
            })
        };
        expect_held(first, true)?;
        owner.run(&["ip", "address", "del", &format!("{first}/32"), "dev", "eth0"])?;
        expect_held(first, true).context("after manual deletion")?;

        let agent = cluster.agent(&name);
        let one = agent.cli(&["status", "--service", "default/web", "-o", "json"])?;
        let one: serde_json::Value = serde_json::from_str(&one)?;
        ensure!(
            ["services", "vips", "frontends"].map(|it| count(&one[it])) == [1, 1, 2],
            "{one:#}"
        );
        let table = agent.cli(&["status", "--service", "Web"])?;
        ensure!(table.contains(first) && !table.contains("10.78."), "{table}");
        let unknown = agent.cli(&["status", "--service", "wep", "-o", "json"]);
        let unknown = format!("{:#}", unknown.err().context("a Service that is not there")?);
        ensure!(unknown.contains("did you mean default/web?"), "{unknown}");
        ensure!(agent.cli(&["status", "-o", "wide"])?.contains("default/s259"));
        let summary = agent.cli(&["status"])?;
        ensure!(summary.contains(&format!("{} more rows", OTHERS + 1 - 40)), "{summary}");

        cluster.serve("web", "web", &annotated(&[second]))?;
        cluster.expect_all_pods(second.parse()?)?;
        cluster.expect_ingress("web", &[second])?;
        expect_held(second, true)?;
        expect_held(first, false)?;
        ensure!(
            lab::who_has(cluster.lab.host("c1"), first.parse()?)?.is_empty(),
            "{first} is still answered for"
        );

        cluster.admin.delete("/api/v1/namespaces/default/services/web")?;
        expect_held(second, false)?;
        ensure!(
            lab::who_has(cluster.lab.host("c1"), second.parse()?)?.is_empty(),
            "{second} is still answered for"
        );
        expect_held("10.78.0.1", true)
    })
}

#[test]
fn more_than_1024_vips_are_served_without_addresses() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        for node in NODES {
            cluster.run_pod(node, "web")?;
        }
        let vip: IpAddr = WEB[0].parse()?;
        cluster.serve("web", "web", &annotated(&[WEB[0]]))?;
        cluster.expect_all_pods(vip)?;
        let mut connection = lab::Connection::open(cluster.lab.host("c1"), (vip, 80).into())?;
        let expect_assigned = |cluster: &Services, wanted: bool| {
            eventually(3 * TIMEOUT, "the owner's addresses", || {
                let owner = cluster.lab.owner_of(vip)?;
                ensure!(has(cluster.lab.host(&owner), WEB[0])? == wanted, "assigned: {}", !wanted);
                Ok(owner)
            })
        };
        expect_assigned(cluster, true)?;

        cluster.admin.apply(&(0..1024).map(other).collect::<Vec<_>>().join("\n---\n"))?;
        let owner = expect_assigned(cluster, false)?;
        connection.echo("still open")?;
        cluster.expect_all_pods(vip)?;
        let visitor = [env!("CARGO_BIN_EXE_visitor"), "tcp", &format!("{vip}:80"), "5"];
        cluster.lab.host(&owner).run(&visitor).context("a client on the owner")?;
        let status = cluster.agent(&owner).cli(&["status", "--service", "web"])?;
        ensure!(status.contains("owned") && !status.contains("not held"), "{status}");

        cluster.admin.apply(
            &other(1024)
                .replace("annotations: {", "annotations: {kube-vip.io/flush-conntrack: 'true', "),
        )?;
        eventually(TIMEOUT, "the address of a Service with flush-conntrack", || {
            ensure!(has(cluster.lab.host(&owner), "10.78.4.25")?);
            Ok(())
        })?;

        cluster.agent(&owner).stop()?;
        ensure!(!cluster.agent(&owner).log().contains("no successor"), "announcements were missed");
        cluster.lab.owner_other_than(&owner, vip)?;
        cluster.agent(&owner).restart()?;
        cluster.expect_all_pods(vip)?;
        for number in 0..4 {
            cluster.admin.delete(&format!("/api/v1/namespaces/default/services/s{number}"))?;
        }
        expect_assigned(cluster, true).map(drop)
    })
}

/// The number of Maglev tables that an agent has built.
fn built_tables(log: &str) -> usize {
    let counts = log.split_whitespace().filter_map(|word| word.strip_prefix("tables="));
    counts.filter_map(|count| count.parse::<usize>().ok()).sum()
}

#[test]
fn a_handover_rebuilds_only_the_tables_with_a_pod_on_the_stopped_node() -> Result<()> {
    const SINGLE_STACK: &str = "ipFamilyPolicy: SingleStack";
    const PORTS_PER_SERVICE: usize = 2;

    // A data plane that stays would keep serving its Pods.
    Services::start(&[("vip_keeponexit", "false")])?.explain(|cluster| {
        let vip: IpAddr = WEB[0].parse()?;
        for node in NODES {
            cluster.run_pod(node, "web")?;
        }
        cluster.serve_with("web", "web", &annotated(&[WEB[0]]), SINGLE_STACK)?;
        cluster.expect_all_pods(vip)?;

        let owner = cluster.lab.owner_of(vip)?;
        let peers: Vec<_> = NODES.into_iter().filter(|node| *node != owner).collect();
        for node in &peers {
            cluster.run_pod(node, "other")?;
        }
        let others = ["10.77.0.121", "10.77.0.122", "10.77.0.123"];
        for (number, address) in others.into_iter().enumerate() {
            cluster.serve_with(
                &format!("s{number}"),
                "other",
                &annotated(&[address]),
                SINGLE_STACK,
            )?;
        }

        let mut before = Vec::new();
        for node in &peers {
            eventually(TIMEOUT, "all frontends", || {
                let count = cluster.status_of(node)?["frontends"].as_array().map_or(0, Vec::len);
                ensure!(count == (1 + others.len()) * PORTS_PER_SERVICE, "{count} frontends");
                Ok(())
            })?;
            before.push(built_tables(&cluster.agent(node).log()));
        }

        cluster.agent(&owner).stop()?;
        cluster.lab.owner_other_than(&owner, vip)?;
        for (node, before) in peers.into_iter().zip(before) {
            eventually(TIMEOUT, "new tables for one Service", || {
                let built = built_tables(&cluster.agent(node).log()) - before;
                ensure!(built == PORTS_PER_SERVICE, "{node} has built {built}");
                Ok(())
            })?;
        }
        Ok(())
    })
}
