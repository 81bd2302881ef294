//! A real API server accepts our manifests, and Go kube-vip's manifests run this agent.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{
    Admin, Agent, ApiServer, Host, Lab, OwnerPoller, VIPS, container, eventually,
    expect_one_answer, program,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Output of Go kube-vip 1.2 for `manifest pod --interface eth0 --address 10.77.0.100 --controlplane --services --arp
/// --leaderElection`.
const STATIC_POD: &str = "\
apiVersion: v1
kind: Pod
metadata:
  name: kube-vip
  namespace: kube-system
spec:
  containers:
  - args:
    - manager
    env:
    - name: vip_arp
      value: \"true\"
    - name: port
      value: \"6443\"
    - name: vip_nodename
      valueFrom:
        fieldRef:
          fieldPath: spec.nodeName
    - name: vip_interface
      value: eth0
    - name: vip_subnet
      value: \"32\"
    - name: dns_mode
      value: first
    - name: dhcp_mode
      value: ipv4
    - name: cp_enable
      value: \"true\"
    - name: cp_namespace
      value: kube-system
    - name: svc_enable
      value: \"true\"
    - name: svc_leasename
      value: plndr-svcs-lock
    - name: vip_leaderelection
      value: \"true\"
    - name: vip_leasename
      value: plndr-cp-lock
    - name: vip_leaseduration
      value: \"15\"
    - name: vip_renewdeadline
      value: \"10\"
    - name: vip_retryperiod
      value: \"2\"
    - name: address
      value: 10.77.0.100
    - name: prometheus_server
      value: :2112
    image: ghcr.io/kube-vip/kube-vip:v1.2.3
    imagePullPolicy: IfNotPresent
    name: kube-vip
    resources: {}
    securityContext:
      capabilities:
        add:
        - NET_ADMIN
        - NET_RAW
        drop:
        - ALL
    volumeMounts:
    - mountPath: /etc/kubernetes/admin.conf
      name: kubeconfig
  hostAliases:
  - hostnames:
    - kubernetes
    ip: 127.0.0.1
  hostNetwork: true
  volumes:
  - hostPath:
      path: /etc/kubernetes/admin.conf
    name: kubeconfig
status: {}
";

/// Go kube-vip 1.0's DaemonSet for `--inCluster --taint`, with its older timings and a legacy variable.
const DAEMON_SET: &str = "\
apiVersion: apps/v1
kind: DaemonSet
metadata:
  labels:
    app.kubernetes.io/name: kube-vip-ds
    app.kubernetes.io/version: v1.0.3
  name: kube-vip-ds
  namespace: kube-system
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: kube-vip-ds
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kube-vip-ds
        app.kubernetes.io/version: v1.0.3
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: node-role.kubernetes.io/master
                operator: Exists
            - matchExpressions:
              - key: node-role.kubernetes.io/control-plane
                operator: Exists
      containers:
      - args:
        - manager
        env:
        - name: vip_arp
          value: \"true\"
        - name: port
          value: \"6443\"
        - name: vip_nodename
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: vip_interface
          value: eth0
        - name: vip_cidr
          value: \"32\"
        - name: dns_mode
          value: first
        - name: cp_enable
          value: \"true\"
        - name: cp_namespace
          value: kube-system
        - name: svc_enable
          value: \"true\"
        - name: svc_leasename
          value: plndr-svcs-lock
        - name: vip_leaderelection
          value: \"true\"
        - name: vip_leasename
          value: plndr-cp-lock
        - name: vip_leaseduration
          value: \"5\"
        - name: vip_renewdeadline
          value: \"3\"
        - name: vip_retryperiod
          value: \"1\"
        - name: address
          value: 10.77.0.100
        - name: prometheus_server
          value: :2112
        image: ghcr.io/kube-vip/kube-vip:v1.0.3
        imagePullPolicy: IfNotPresent
        name: kube-vip
        resources: {}
        securityContext:
          capabilities:
            add:
            - NET_ADMIN
            - NET_RAW
            drop:
            - ALL
      hostNetwork: true
      serviceAccountName: kube-vip
      tolerations:
      - effect: NoSchedule
        operator: Exists
      - effect: NoExecute
        operator: Exists
  updateStrategy: {}
";

/// The RBAC manifest from Go kube-vip's website.
const GO_RBAC: &str = "\
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kube-vip
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  annotations:
    rbac.authorization.kubernetes.io/autoupdate: \"true\"
  name: system:kube-vip-role
rules:
  - apiGroups: [\"\"]
    resources: [\"services/status\"]
    verbs: [\"update\"]
  - apiGroups: [\"\"]
    resources: [\"services\", \"endpoints\"]
    verbs: [\"list\",\"get\",\"watch\", \"update\"]
  - apiGroups: [\"\"]
    resources: [\"nodes\"]
    verbs: [\"list\",\"get\",\"watch\", \"update\", \"patch\"]
  - apiGroups: [\"coordination.k8s.io\"]
    resources: [\"leases\"]
    verbs: [\"list\", \"get\", \"watch\", \"update\", \"create\"]
  - apiGroups: [\"discovery.k8s.io\"]
    resources: [\"endpointslices\"]
    verbs: [\"list\",\"get\",\"watch\", \"update\"]
  - apiGroups: [\"\"]
    resources: [\"pods\"]
    verbs: [\"list\"]
---
kind: ClusterRoleBinding
apiVersion: rbac.authorization.k8s.io/v1
metadata:
  name: system:kube-vip-binding
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: system:kube-vip-role
subjects:
- kind: ServiceAccount
  name: kube-vip
  namespace: kube-system
";

/// The default service account, which a controller creates in a real cluster.
const DEFAULT_ACCOUNT: &str =
    "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: default, namespace: kube-system}\n";

/// Runs `kube-vip` with these arguments and returns its output.
fn printed(host: &Host, line: &str) -> Result<String> {
    let program = program()?;
    let program = program.to_str().context("a path that is not UTF-8")?;
    let words: Vec<&str> = [program].into_iter().chain(line.split_whitespace()).collect();
    host.run(&words)
}

#[test]
fn manifests_pass_strict_api_server_validation() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let host = lab.host("n1");
    let server = ApiServer::start(host)?;
    let admin = Admin::new(&server, host)?;
    admin.apply(DEFAULT_ACCOUNT)?;
    admin.apply(GO_RBAC)?;
    let kubeconfig = server.kubeconfig();
    let join = format!("kubeadm join --config {}", kubeconfig.display());
    let plane = "--interface eth0 --address 192.168.0.40 --controlplane";
    let cluster = "--inCluster --taint";
    for line in [
        &format!("manifest pod {plane} --services --arp --leaderElection"),
        &format!("manifest pod {plane} --arp --leaderElection --noBPF"),
        &format!("manifest pod {plane} --arp --leaderElection --enableLoadBalancer"),
        &format!("manifest pod {plane} --arp --enableLoadBalancer --lbForwardingMethod masquerade"),
        &format!(
            "manifest pod {plane} --bgp --localAS 65000 --bgpRouterID 192.168.0.2 \
                  --bgppeers 192.168.0.10:65000::false,192.168.0.11:65000::false"
        ),
        &format!("manifest daemonset {plane} {cluster} --services --arp --leaderElection"),
        "manifest daemonset --services --inCluster --arp --interface eth0",
        &format!("kubeadm init {plane} --arp --leaderElection"),
        &format!("{join} {plane} --arp --leaderElection"),
        "manifest rbac",
        "manifest rbac --role --rolebinding",
        "manifest rbac --rolebinding",
        "manifest rbac --features events,pools,raft",
    ] {
        let manifest = printed(host, line)?;
        // Rename the objects that already exist.
        let manifest = if line.starts_with("manifest rbac") {
            manifest.replace("name: kube-vip\n", "name: other\n").replace("system:", "other:")
        } else {
            manifest
        };
        admin.check(&manifest).with_context(|| format!("kube-vip {line}"))?;
    }
    let wrong = STATIC_POD.replace("hostNetwork:", "hostNetwrk:");
    let refused = format!("{:#}", admin.check(&wrong).expect_err("an unknown field"));
    ensure!(refused.contains("hostNetwrk"), "{refused}");
    admin.check(STATIC_POD)?;
    admin.check(DAEMON_SET)
}

#[test]
fn a_static_pod_of_the_go_program_holds_the_address_of_a_clusters_first_node() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let (node, client) = (lab.host("n1"), lab.host("c1"));
    let server = ApiServer::start(node)?;
    let admin = Admin::new(&server, node)?;
    // No Node object exists yet, as at the start of `kubeadm init`.
    let agent = Agent::start_as(node, "", &container(STATIC_POD, node, &server, &admin)?)?;
    let reached =
        eventually(TIMEOUT, "the API server, through the VIP", || server.answers(client, VIPS[0]));
    reached.with_context(|| agent.log())?;
    ensure!(server.holder("plndr-cp-lock")?.as_deref() == Some("n1"), "{}", agent.log());
    ensure!(agent.log().contains("https://kubernetes:6443"), "{}", agent.log());
    Ok(())
}

#[test]
fn a_daemon_set_of_the_go_program_needs_no_more_rights_than_it_had() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let server = ApiServer::start(lab.host("n1"))?;
    let admin = Admin::new(&server, lab.host("n1"))?;
    admin.apply(GO_RBAC)?;
    lab.nodes().try_for_each(|node| server.register(node, true))?;
    let start = |node| Agent::start_as(node, "", &container(DAEMON_SET, node, &server, &admin)?);
    let mut agents = lab.nodes().map(start).collect::<Result<Vec<_>>>()?;
    let result = hand_over_twice(&lab, &server, &admin, &mut agents);
    let log = |agent: &Agent| format!("== {} ==\n{}", agent.host().name(), agent.log());
    result.with_context(|| agents.iter().map(log).collect::<Vec<_>>().join("\n"))
}

#[test]
fn an_agent_that_may_not_watch_leases_serves_and_warns_once() -> Result<()> {
    const LEASES: &str = "\"list\", \"get\", \"watch\", \"update\", \"create\"";
    let lab = Lab::bridge(2, 1)?;
    let server = ApiServer::start(lab.host("n1"))?;
    let admin = Admin::new(&server, lab.host("n1"))?;
    ensure!(GO_RBAC.contains(LEASES));
    admin.apply(&GO_RBAC.replace(LEASES, &LEASES.replace("\"watch\", ", "")))?;
    lab.nodes().try_for_each(|node| server.register(node, true))?;
    let start = |node| Agent::start_as(node, "", &container(DAEMON_SET, node, &server, &admin)?);
    let agents = lab.nodes().map(start).collect::<Result<Vec<_>>>()?;
    // Either node may win, and only n1 has an API server.
    eventually(TIMEOUT, "an owner", || lab.owner_of(VIPS[0]))?;
    // Let the watch be retried several times.
    std::thread::sleep(Duration::from_secs(12));
    for agent in &agents {
        let log = agent.log();
        let complaint = "failed to watch Lease kube-system/plndr-cp-lock; updates may be delayed";
        let reported = log.matches(complaint).count();
        ensure!(reported == 1, "said {reported} times:\n{log}");
    }
    Ok(())
}

/// Hands over once without and once with permission to write events.
fn hand_over_twice(
    lab: &Lab,
    server: &ApiServer,
    admin: &Admin,
    agents: &mut [Agent],
) -> Result<()> {
    const EVENTS: &str = "/apis/events.k8s.io/v1/namespaces/default/events";
    let notes = || -> Result<Vec<String>> {
        let events = admin.get(EVENTS)?;
        let events = events["items"].as_array().cloned().unwrap_or_default();
        let words = |it: &serde_json::Value| format!("{} {}", it["reason"], it["note"]);
        Ok(events.iter().map(words).collect())
    };
    let owner = eventually(TIMEOUT, "an owner", || lab.owner_of(VIPS[0]))?;
    let questions = OwnerPoller::start(lab.host("c1"), VIPS[0])?;
    let next = hand_over(lab, agents, &owner)?;
    let reported = |agent: &Agent| agent.log().matches("manifest rbac --features events").count();
    let agent = agents.iter().find(|it| it.host().name() == next).context("no agent")?;
    eventually(TIMEOUT, "the warning about events", || {
        ensure!(reported(agent) == 1, "{} times", reported(agent));
        Ok(())
    })?;
    ensure!(agent.log().contains("create and patch for events"), "the permission is not named");
    ensure!(notes()?.is_empty(), "events without the right to write them");

    admin.apply(&printed(lab.host("n1"), "manifest rbac --features events")?)?;
    let last = hand_over(lab, agents, &next)?;
    expect_one_answer(&questions.finish()?)?;
    eventually(TIMEOUT, "events", || {
        let notes = notes()?;
        let taken = notes.iter().any(|it| it.contains("VirtualIPTaken"));
        ensure!(taken, "{last} has taken over, and said {notes:?}");
        Ok(())
    })?;
    ensure!(server.holder("plndr-cp-lock")?.as_deref() == Some(last.as_str()), "the Lease");
    Ok(())
}

/// Stops the owner's agent, and returns the next owner.
fn hand_over(lab: &Lab, agents: &mut [Agent], owner: &str) -> Result<String> {
    let agent = agents.iter_mut().find(|it| it.host().name() == owner).context("no agent")?;
    ensure!(agent.stop()?.success(), "the agent exited with an error");
    eventually(TIMEOUT, "another owner", || {
        let next = lab.owner_of(VIPS[0])?;
        ensure!(next != owner, "still {owner}");
        Ok(next)
    })
}
