//! The Helm chart and kustomize bases pass API server validation, and their agents work with the generated RBAC.

mod helm;
mod installations;
mod restarts;
mod upgrades;
mod values;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{
    Admin, Agent, ApiServer, Host, LEASE, Lab, Reader, VIPS, commands, container, eventually,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The Lease of the Services election.
const SERVICES: &str = "plndr-svcs-lock";

const README: &str = "manifests/README.md";

/// Sets every value of this chart.
const ALL_VALUES: &str = "
image: {repository: registry.local/kube-vip, tag: v1, pullPolicy: Always}
imagePullSecrets: [{name: registry}]
env: {vip_interface: eth0, svc_election: true, vip_servicesinterface: auto}
envValueFrom: {vip_nodename: {fieldRef: {fieldPath: spec.nodeName}}}
envFrom: [{configMapRef: {name: settings, optional: true}}]
extraArgs: [--log, '5']
nameOverride: vip
fullnameOverride: lan-vip
serviceAccount: {annotations: {purpose: lan}, name: lan}
podAnnotations: {checksum: '1'}
podLabels: {team: network}
podSecurityContext: {fsGroup: 2000}
securityContext: {capabilities: {add: [SYS_ADMIN]}}
resources: {requests: {memory: 256Mi}}
nodeSelector: {kubernetes.io/os: linux}
hostAliases: [{ip: 192.168.0.2, hostnames: [api]}]
volumes: [{name: more, emptyDir: {}}]
volumeMounts: [{name: more, mountPath: /more}]
updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 2}}
";

/// Typical Services values for Go kube-vip's chart: strings, and the old name of the prefix length.
const GO_SERVICE_VALUES: &str = "
image: {repository: ghcr.io/kube-vip/kube-vip, pullPolicy: IfNotPresent, tag: v1.0.1}
config: {address: ''}
env:
  vip_interface: ''
  vip_arp: 'true'
  lb_enable: 'false'
  lb_port: '6443'
  vip_cidr: '32'
  cp_enable: 'false'
  svc_enable: 'true'
  svc_election: 'true'
  vip_leaderelection: 'false'
securityContext: {capabilities: {add: [NET_ADMIN, NET_RAW], drop: [ALL]}}
resources: {}
tolerations: [{effect: NoSchedule, key: node-role.kubernetes.io/control-plane, operator: Exists}]
";

/// Go chart values for both the control plane and Services, on control-plane nodes.
const GO_CONTROL_PLANE_VALUES: &str = "
config: {address: 10.77.0.100}
env:
  vip_interface: eth0
  vip_arp: 'true'
  lb_enable: 'true'
  lb_port: '6443'
  vip_subnet: '32'
  cp_enable: 'true'
  svc_enable: 'true'
  vip_leaderelection: 'true'
  vip_leaseduration: '5'
  vip_renewdeadline: '3'
  vip_retryperiod: '1'
envValueFrom: {vip_nodename: {fieldRef: {fieldPath: spec.nodeName}}}
podAnnotations: {}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
      - matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
";

/// Starts an agent on `node` from the named DaemonSet.
fn agent(name: &str, node: &Host, server: &ApiServer, admin: &Admin) -> Result<Agent> {
    let path = format!("/apis/apps/v1/namespaces/kube-system/daemonsets/{name}");
    let manifest = admin.get(&path)?.to_string();
    Agent::start_as(node, "", &container(&manifest, node, server, admin)?)
}

fn expect_holder(server: &ApiServer, lease: &str, agent: &Agent) -> Result<()> {
    let holder = eventually(TIMEOUT, "a Lease holder", || {
        let holder = server.holder(lease)?;
        ensure!(holder.as_deref() == Some(agent.host().name()), "{lease} is with {holder:?}");
        Ok(())
    });
    holder.with_context(|| agent.log())
}

#[test]
fn the_chart_accepts_our_values_and_those_of_go_kube_vip() -> Result<()> {
    install_and_upgrade("v4.", |_| Ok(()))
}

#[test]
fn the_chart_works_with_helm_3() -> Result<()> {
    install_and_upgrade("v3.", Reader::use_helm_3)
}

fn install_and_upgrade(version: &str, choose_helm: fn(&Reader) -> Result<()>) -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let node = lab.host("n1");
    let server = ApiServer::start(node)?;
    server.register(node, true)?;
    let admin = Admin::new(&server, node)?;
    let reader = Reader::administrator(node, &server)?;
    choose_helm(&reader)?;
    ensure!(reader.types("helm version --short")?.starts_with(version));

    for (at, values) in
        ["", ALL_VALUES, GO_SERVICE_VALUES, GO_CONTROL_PLANE_VALUES].iter().enumerate()
    {
        let file = node.directory().join(format!("{at}.yaml"));
        fs::write(&file, values)?;
        let with = format!("manifests/helm/kube-vip --namespace kube-system -f {}", file.display());
        reader.types(&format!("helm lint --strict {with}"))?;
        let made = reader.types(&format!("helm template lan {with} --validate"))?;
        admin.check(&made).with_context(|| format!("with these values:\n{values}"))?;
    }
    let wrong = reader.types("helm template lan manifests/helm/kube-vip --validate")?;
    let wrong = wrong.replace("hostNetwork:", "hostNetwrk:");
    let refused = format!("{:#}", admin.check(&wrong).expect_err("an unknown field"));
    ensure!(refused.contains("hostNetwrk"), "{refused}");

    for block in commands(README, "## The Helm chart")? {
        reader.types(&block)?;
    }
    let mut first = agent("kube-vip", node, &server, &admin)?;
    expect_holder(&server, SERVICES, &first)?;
    ensure!(first.stop()?.success(), "the agent exited with an error");

    let file = node.directory().join("3.yaml");
    let with = format!("manifests/helm/kube-vip --namespace kube-system -f {}", file.display());
    reader.types(&format!("helm upgrade kube-vip {with}"))?;
    let second = agent("kube-vip", node, &server, &admin)?;
    let reached = eventually(TIMEOUT, "the API server, through the VIP", || {
        server.answers(lab.host("c1"), VIPS[0])
    });
    reached.with_context(|| second.log())?;
    expect_holder(&server, LEASE, &second)?;
    reader.types("helm uninstall kube-vip --no-hooks --namespace kube-system").map(drop)
}

#[test]
fn an_overlay_of_both_bases_holds_both_kinds_of_addresses() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let (first, second) = (lab.host("n1"), lab.host("n2"));
    let server = ApiServer::start(first)?;
    lab.nodes().try_for_each(|node| server.register(node, true))?;
    let admin = Admin::new(&server, first)?;
    let reader = Reader::administrator(first, &server)?;
    let example = "manifests/kustomize/example/kustomization.yaml";
    let address = VIPS[0];
    reader.types(&format!(
        "grep -q 192.168.0.40 {example}; sed -i s/192.168.0.40/{address}/ {example}"
    ))?;
    // kubectl has the API server refuse fields that it does not know.
    for block in commands(README, "## Kustomize")? {
        reader.types(&block)?;
    }
    let plane = agent("kube-vip-ds-control-plane", first, &server, &admin)?;
    let reached = eventually(TIMEOUT, "the API server, through the VIP", || {
        server.answers(lab.host("c1"), address)
    });
    reached.with_context(|| plane.log())?;
    expect_holder(&server, LEASE, &plane)?;
    let services = agent("kube-vip-ds-services", second, &server, &admin)?;
    expect_holder(&server, SERVICES, &services)
}
