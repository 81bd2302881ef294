//! Pods that are ready, but do not serve.

use anyhow::{Result, ensure};
use lab::{Services, eventually, has_bpf};
use serde_json::Value;

use super::{
    TIMEOUT, WEB, backend, burst, expect_steps, handshakes, recovery, serve, vips, with_clients,
};
use crate::observability::doctor::Doctor;

pub(super) fn wrong_target_port(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n2", "web")?;
    cluster.run_pod("n2", "web")?;
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: web, namespace: default}}, spec: {{type: LoadBalancer, \
         loadBalancerIP: {}, selector: {{app: web}}, ports: [{{port: 80, targetPort: 8081}}]}}}}",
        WEB[0]
    ))?;
    // n1 has no Pod, and no client has connected.
    let (n1, pod) = (cluster.lab.host("n1"), cluster.pods()[0].host().v4());
    let cause = format!("Pod {pod} of default/web refuses port 8081");
    Doctor::on(n1).expect("backend", &cause)?;
    let failure = format!("error listener {cause}");
    expect_steps(
        n1,
        "default/web",
        1,
        &["ok address", "ok owner", "ok ARP", "ok forwarding", "ok route", &failure],
    )?;
    expect_steps(n1, "default/wbe", 1, &["did you mean default/web?"])?;
    if !has_bpf() {
        return Ok(());
    }
    with_clients(&cluster.client, vips()[0], |_| {
        let status = cluster.status_of("n2")?;
        ensure!(handshakes(backend(&status, "tcp", (pod, 8081))?, "refused") > 0);
        Ok(())
    })?;
    cluster.expect_event("web", "ConnectionsFail", &cause)?;
    for node in ["n1", "n2"] {
        let status = cluster.status_of(node)?;
        let pod = backend(&status, "tcp", (pod, 8081))?;
        ensure!(
            status["ready"] == true && pod["state"] == "not ready" && pod["share"] == 0.5,
            "{status}"
        );
        ensure!(
            status["services"][0]["troubles"][0]["text"].to_string().contains(&cause),
            "{status}"
        );
        ensure!(cluster.agent(node).log().contains(&cause));
    }
    Ok(())
}

pub(super) fn closed_port(cluster: &mut Services) -> Result<()> {
    let pods = serve(cluster, &["n1", "n2"])?;
    expect_steps(
        cluster.lab.host("n1"),
        "web",
        0,
        &["ok listener", "ok firewall", "ok reply path"],
    )?;
    // The owner must learn of it from its peer.
    let (node, pod) =
        if cluster.lab.owner_of(vips()[0])? == "n1" { ("n2", &pods[1]) } else { ("n1", &pods[0]) };
    cluster.set_listening(pod.name(), false)?;
    for vip in vips() {
        recovery("refused TCP", || cluster.client.connect(burst(vip)))?;
        recovery("refused UDP", || cluster.client.send(burst(vip)))?;
    }
    cluster.expect_event("web", "ConnectionsFail", "so it gets no new connections")?;
    for other in ["n1", "n2"] {
        // Clients need only the owner's table, and the other node's may follow later.
        let is_excluded = |status: &Value, protocol| {
            let entry = backend(status, protocol, (pod.v6(), 8080));
            entry.is_ok_and(|entry| entry["share"] == 0.0)
        };
        let status = cluster.agent(other).wait_until("the exclusion", |status| {
            is_excluded(status, "tcp") && is_excluded(status, "udp")
        })?;

        for protocol in ["tcp", "udp"] {
            let entry = backend(&status, protocol, (pod.v6(), 8080))?;
            let refusals = handshakes(entry, "refused");
            ensure!((refusals > 0) == (other == node), "{other} counts {refusals}: {entry}");
        }
    }
    expect_steps(
        cluster.lab.host("n1"),
        "web",
        0,
        &[&format!("warning listener Pod {}", pod.v4())],
    )?;

    cluster.serve("twin", "web", "annotations: {kube-vip.io/loadbalancerIPs: 10.77.0.111}")?;
    eventually(TIMEOUT, "shared counters", || {
        let text = cluster.agent(node).cli(&["status", "--service", "twin"])?;
        ensure!(text.contains("counts shared") && text.contains("REFUSED"), "{text}");
        Ok(())
    })?;
    // A change of the endpoints keeps the exclusion, and outlasts it.
    let third = cluster.run_pod(node, "web")?;
    let mut failures = 0;
    with_clients(&cluster.client, vips()[1], |report| {
        failures +=
            report.failures.iter().filter(|it| format!("{it:?}").contains("refused")).count();
        ensure!(report.by_host.contains_key(&third), "{report}");
        Ok(())
    })?;
    ensure!(failures == 0, "{failures} were refused");
    cluster.set_listening(pod.name(), true)?;
    eventually(TIMEOUT, "the Pod's return", || {
        vips().into_iter().try_for_each(|it| cluster.expect_all_pods(it))
    })
}

pub(super) fn death_without_the_api(cluster: &mut Services) -> Result<()> {
    let pods = serve(cluster, &["n1", "n2"])?;
    cluster.expect_rule(&["n1", "n2"], "link")?;
    cluster.power_off("x1")?;
    pods[1].shell("ip link set eth0 down")?;
    for vip in vips() {
        recovery("unanswered TCP", || cluster.client.connect(burst(vip)))?;
    }
    recovery("unanswered UDP", || cluster.client.send(burst(vips()[0])))?;
    // A verdict does not outlive its agent.
    cluster.agent("n2").process().kill()?;
    let has_share = |status: &_| {
        backend(status, "tcp", (pods[1].v4(), 8080)).is_ok_and(|it| it["share"] == 0.5)
    };
    cluster.agent("n1").wait_until("an expired verdict", has_share).map(drop)
}
