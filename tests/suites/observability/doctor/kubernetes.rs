//! Faults of a cluster and its routers.

use anyhow::{Result, ensure};
use lab::{BY_BGP, Lab, Services, Topology, User, eventually, kubectl};

use super::{Doctor, TIMEOUT};

#[test]
fn in_a_cluster() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 1)?.and("x1")?)?;
    lab.pod_network()?;
    Services::without_agents(lab)?.explain(|cluster| {
        before_installation(cluster)?;
        let n1 = cluster.lab.host("n1").clone();
        let doctor = Doctor::on(&n1);
        cluster.start_agent("n1", &[])?;
        cluster.server.forget(cluster.lab.host("n2"))?;
        cluster.serve("web", "web", "annotations: {kube-vip.io/loadbalancerIPs: 10.77.0.110}")?;
        doctor.expect("service", "the selector matches no Pod")?;
        for target in ["default/web", "10.77.0.110:80"] {
            let text = explain(cluster, target);
            ensure!(text.contains("default/web is not served: no ready endpoints"), "{text}");
        }
        let pod = cluster.run_pod("n1", "web")?;
        cluster.set_ready(&pod, false)?;
        doctor.expect("service", "its Pods are not ready")?;
        cluster.set_ready(&pod, true)?;
        cluster.expect_ingress("web", &["10.77.0.110"])?;
        doctor.expect_healthy()?;
        let text = explain(cluster, "default/web");
        ensure!(text.contains("10.244.11.10:8080"), "{text}");
        failing_connections(cluster, doctor)?;
        wrong_identities(cluster)?;

        cluster.serve("leased", "web", "annotations: {kube-vip.io/loadbalancerIPs: 0.0.0.0}")?;
        doctor.expect("dhcp", "")?;
        cluster.admin.delete("/api/v1/namespaces/default/services/leased")?;
        cluster.agent("n1").stop()?;
        let arguments = &format!("{} --services", flags(&cluster.server.kubeconfig()));
        Doctor { arguments, ..doctor }.expect("lease", "no live holder")?;
        cluster
            .admin
            .delete("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/plndr-svcs-lock")?;
        let status = r#"--patch={"status":{"loadBalancer":{"ingress":[{"ip":"10.77.0.111"}]}}}"#;
        kubectl(
            &n1,
            &cluster.server.kubeconfig(),
            &["patch", "service/web", "--subresource=status", "--field-manager=other-lb", status],
        )?;
        Doctor { arguments, ..doctor }.expect("other-balancer", "other-lb")?;

        cluster.start_agent("n1", &BY_BGP)?;
        doctor.expect("bgp", "is down")?;
        cluster.server.process().kill()?;
        doctor.expect("api", "failed to reach").map(drop)
    })
}

fn explain(cluster: &mut Services, target: &str) -> String {
    let result = cluster.agent("n1").cli(&["explain", "tcp", "10.77.0.201:40000", target]);
    result.unwrap_or_else(|error| format!("{error:#}"))
}

/// Faults that leave every object ready.
fn failing_connections(cluster: &Services, doctor: Doctor<'_>) -> Result<()> {
    let client = cluster.lab.host("c1");
    client.shell("ip address add 10.77.0.113/32 dev eth0")?;
    for (field, check, evidence, is_error) in [
        (
            "loadBalancerIP: 10.78.0.112",
            "configuration",
            "outside the networks of eth0 (10.77.0.0/24)",
            false,
        ),
        ("loadBalancerIP: ''", "service", "pools_enable is off", true),
        ("loadBalancerIP: 10.77.0.113", "service", &client.mac().to_string(), true),
        (
            "loadBalancerClass: kube-vip.io/kube-vip",
            "service",
            "does not serve the loadBalancerClass",
            true,
        ),
    ] {
        cluster.admin.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: bad, namespace: default}}, \
             spec: {{type: LoadBalancer, {field}, selector: {{app: web}}, \
             ports: [{{port: 80, targetPort: 8080}}]}}}}"
        ))?;
        doctor.expect(check, evidence)?;
        ensure!((doctor.findings()?[0]["severity"] == "error") == is_error, "{field}");
        if field.contains("Class") {
            cluster.expect_event("bad", "ClassNotServed", "kube-vip.io/kube-vip-class")?;
        }
        cluster.admin.delete("/api/v1/namespaces/default/services/bad")?;
    }
    Ok(())
}

/// n2, which has no Node, starts under its own name, without permissions, and under n1's name.
fn wrong_identities(cluster: &mut Services) -> Result<()> {
    let n2 = cluster.lab.host("n2").clone();
    cluster.start_agent("n2", &[])?;
    Doctor::on(&n2).expect("configuration", "not found under the name n2")?;

    let bare = cluster.server.credentials().file("bare").display().to_string();
    let plane = [("cp_enable", "true"), ("svc_enable", "false"), ("k8s_config_file", &bare)];
    cluster.start_agent("n2", &plane)?;
    eventually(TIMEOUT, "an unready agent", || {
        let (code, text) = n2.page(([127, 0, 0, 1], 2112).into(), "/readyz")?;
        ensure!(code == 503 && text.contains("forbids access to the Lease"), "{code} {text}");
        Ok(())
    })?;

    cluster.start_agent("n2", &[("vip_nodename", "n1")])?;
    eventually(TIMEOUT, "the duplicate name", || {
        let findings = cluster.lab.nodes().map(|node| Doctor::on(node).findings());
        let findings = findings.collect::<Result<Vec<_>>>()?;
        let mut first = findings.iter().filter_map(|it| it.first());
        ensure!(first.any(|it| it.to_string().contains("with the same name, n1")), "{findings:?}");
        Ok(())
    })?;
    cluster.agent("n2").stop()?;
    cluster.agent("n2").cli(&["cleanup", "--all"])?;
    cluster.start_agent("n1", &[])
}

fn flags(kubeconfig: &std::path::Path) -> String {
    format!("--arp --leaderElection --interface eth0 --k8sConfigPath {}", kubeconfig.display())
}

fn before_installation(cluster: &Services) -> Result<()> {
    let (server, n2) = (&cluster.server, cluster.lab.host("n2"));
    let (doctor, admin) = (Doctor::on(server.host()), flags(&server.kubeconfig()));
    Doctor { arguments: &format!("{admin} --controlplane --address 10.77.0.100"), ..doctor }
        .expect_healthy()?;
    let uncertified =
        Doctor { arguments: &format!("{admin} --controlplane --address 10.77.0.99"), ..doctor };
    uncertified.expect("certificate", "not valid for 10.77.0.99")?;
    ensure!(uncertified.findings()?[0]["severity"] == "error");
    cluster.admin.apply(
        "{apiVersion: v1, kind: Node, metadata: {name: n9, labels: {node-role.kubernetes.io/control-plane: ''}}, \
         status: {addresses: [{type: InternalIP, address: 10.77.0.100}]}}",
    )?;
    Doctor { arguments: &format!("{admin} --controlplane --address 10.77.0.100"), ..doctor }
        .expect("configuration", "n9 has the VIP 10.77.0.100 as its InternalIP")?;
    cluster.admin.delete("/api/v1/nodes/n9")?;

    cluster.admin.apply(
        "{apiVersion: v1, kind: ServiceAccount, metadata: {name: bare, namespace: default}}",
    )?;
    let token = n2.directory().join("token");
    std::fs::write(&token, cluster.admin.token("default", "bare")?)?;
    let bare = server.credentials().kubeconfig("bare", server.address(), &User::Token(token))?;
    let wrapper = &format!("KUBECONFIG=/missing:{}", bare.display());
    let arguments = "--arp --leaderElection --interface eth0 --services --pools";
    Doctor { wrapper, arguments, ..doctor }
        .expect("rbac", "update services/status, list configmaps")?;

    // The lab's kernel may lack IPVS, so this is only kube-proxy's device.
    n2.shell("ip link add kube-ipvs0 type bridge")?;
    Doctor { arguments: &format!("{admin} --services"), ..Doctor::on(n2) }
        .expect("strict-arp", "arp_ignore")
        .map(drop)
}
