//! Faults of a cluster and its routers.

use anyhow::Result;
use lab::{BY_BGP, Lab, Services, Topology, User, kubectl};

use super::Doctor;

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
        doctor.expect("service", "default/web")?;
        cluster.run_pod("n1", "web")?;
        cluster.expect_told("web", &["10.77.0.110"])?;
        doctor.expect_healthy()?;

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

fn flags(kubeconfig: &std::path::Path) -> String {
    format!("--arp --leaderElection --interface eth0 --k8sConfigPath {}", kubeconfig.display())
}

fn before_installation(cluster: &Services) -> Result<()> {
    let (server, n2) = (&cluster.server, cluster.lab.host("n2"));
    let (doctor, admin) = (Doctor::on(server.host()), flags(&server.kubeconfig()));
    Doctor { arguments: &format!("{admin} --controlplane --address 10.77.0.100"), ..doctor }
        .expect_healthy()?;
    Doctor { arguments: &format!("{admin} --controlplane --address 10.77.0.99"), ..doctor }
        .expect("certificate", "not valid for 10.77.0.99")?;

    cluster.admin.apply(
        "{apiVersion: v1, kind: ServiceAccount, metadata: {name: bare, namespace: default}}",
    )?;
    let token = n2.directory().join("token");
    std::fs::write(&token, cluster.admin.token("default", "bare")?)?;
    let bare =
        flags(&server.credentials().kubeconfig("bare", server.address(), &User::Token(token))?);
    Doctor { arguments: &format!("{bare} --services"), ..doctor }
        .expect("rbac", "update services/status")?;

    // The lab's kernel may lack IPVS, so this is only kube-proxy's device.
    n2.shell("ip link add kube-ipvs0 type bridge")?;
    Doctor { arguments: &format!("{admin} --services"), ..Doctor::on(n2) }
        .expect("strict-arp", "arp_ignore")
        .map(drop)
}
