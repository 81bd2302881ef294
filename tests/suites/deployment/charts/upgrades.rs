//! Upgrades from Go kube-vip's chart and from our released one, which are given by path.

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, Lab, VIPS, container, eventually};
use serde_json::{Value, json};

use super::helm::{CHART, Helm, Release};
use super::{ALL_VALUES, GO_CONTROL_PLANE_VALUES, GO_SERVICE_VALUES, TIMEOUT};

/// Another value for every key of the Go chart.
const ALL_GO_KEYS: &str = "
image: {repository: registry.local/kube-vip, tag: v1, pullPolicy: Always}
config: {address: 10.77.0.100}
env:
  vip_interface: eth0
  vip_arp: false
  bgp_enable: true
  lb_enable: false
  lb_port: 443
  vip_subnet: '32,128'
  cp_enable: 'True'
  svc_enable: '1'
  svc_election: true
  vip_leaderelection: 'TRUE'
  prometheus_server: ':9100'
extraArgs: {leaseName: '{{ .Release.Name }}-lock', log: 4, multihop: false}
envValueFrom: {bgp_routerid: {fieldRef: {fieldPath: status.podIP}}}
envFrom: [{secretRef: {name: routers}}]
extraLabels: {team: network, app.kubernetes.io/version: mine}
annotations: {owner: network}
imagePullSecrets: [{name: registry}]
nameOverride: vip
fullnameOverride: ignored
namespaceOverride: network
serviceAccount: {create: false, name: ignored, annotations: {purpose: lan}}
podAnnotations: {checksum: '1'}
podSecurityContext: {fsGroup: 2000}
securityContext:
  capabilities: {add: [NET_ADMIN, NET_RAW, SYS_TIME], drop: [MKNOD]}
  appArmorProfile: {type: RuntimeDefault}
  readOnlyRootFilesystem: false
updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 2}}
resources: {limits: {cpu: 50m, memory: 100Mi}}
volumes: [{name: run, emptyDir: {}}, {name: pins, hostPath: {path: /sys/fs/bpf}}]
volumeMounts: [{name: run, mountPath: /more}, {name: pins, mountPath: /sys/fs/bpf}]
hostAliases: [{ip: 127.0.0.1, hostnames: [kubernetes]}]
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: edge, operator: Exists}]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: edge, operator: Exists}]}]
podMonitor: {enabled: true, labels: {release: metrics}, annotations: {owner: network}}
priorityClassName: system-cluster-critical
";

const REMOVED_DEFAULTS: &str = "
env: {vip_leaderelection: null}
tolerations: []
priorityClassName: ''
resources: null
";

/// The Go chart emits both variables twice, and ignores the list.
const DUPLICATES: &str = "
config: {address: 10.77.0.100}
env: {cp_enable: true, vip_address: 10.77.0.101}
envValueFrom: {vip_interface: {configMapKeyRef: {name: settings, key: interface}}}
extraArgs: [--ignored]
";

const POD_MONITORS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: podmonitors.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: PodMonitor, plural: podmonitors}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

fn chart_from(variable: &str) -> Result<String> {
    std::env::var(variable).with_context(|| format!("set {variable} to the chart's absolute path"))
}

/// Whether a field is a label with the chart's version, rather than with a value that the user has set.
fn is_version_label(key: &str, value: &Value) -> bool {
    let is_number = value.as_str().is_some_and(|text| text.starts_with(char::is_numeric));
    key == "helm.sh/chart" || (key == "app.kubernetes.io/version" && is_number)
}

/// Whether `new` has every field and list item of `old`, apart from the chart's version.
fn includes(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (_, Value::Object(old)) => {
            old.iter().all(|(key, old)| is_version_label(key, old) || includes(&new[key], old))
        }
        (Value::Array(new), Value::Array(old)) => {
            old.iter().all(|old| new.iter().any(|new| includes(new, old)))
        }
        _ => new == old,
    }
}

/// The DaemonSet's specification, split into what must be equal and what this chart may add to.
fn split(release: &Release) -> (Value, Value) {
    let mut spec = release.daemon_set["spec"].clone();
    spec["minReadySeconds"].take();
    let metadata = spec["template"]["metadata"].take();
    let pod = &mut spec["template"]["spec"];
    let volumes = pod["volumes"].take();
    let container = &mut pod["containers"][0];
    container["env"] = release.env();
    for added in ["vip_nodename", "vip_keeponexit", "svc_takeover"] {
        container["env"][added].take();
    }
    container["livenessProbe"].take();
    // With hostNetwork, a Pod's hostPort defaults to its containerPort.
    for port in container["ports"].as_array_mut().into_iter().flatten() {
        port["hostPort"].take();
    }
    let or_empty = |list: Value| if list.is_null() { json!([]) } else { list };
    let extensible = json!({
        "metadata": metadata,
        "volumes": or_empty(volumes),
        "mounts": or_empty(container["volumeMounts"].take()),
        "security": container["securityContext"].take(),
    });
    (spec, extensible)
}

fn compare(old: &Release, new: &Release) -> Result<()> {
    ensure!(old.names() == new.names(), "{:?} became {:?}", old.names(), new.names());
    ensure!(old.daemon_set["metadata"]["uid"] == new.daemon_set["metadata"]["uid"]);
    let lost = &old.permissions() - &new.permissions();
    ensure!(lost.is_empty(), "lost permissions: {lost:?}");
    let (before, after) = (split(old), split(new));
    ensure!(before.0 == after.0, "{}\nbecame\n{}", before.0, after.0);
    ensure!(includes(&after.1, &before.1), "{}\nbecame\n{}", before.1, after.1);
    for (name, before) in &old.objects {
        let fields: &[&str] = match before["kind"].as_str() {
            Some("DaemonSet") => &["metadata"],
            Some("PodMonitor") => &["metadata", "spec"],
            _ => &["roleRef", "subjects"],
        };
        for field in fields {
            ensure!(includes(&new.objects[name][field], &before[field]), "{name}: {field} changed");
        }
    }
    Ok(())
}

/// Installs `previous`, and upgrades from it with and without `--reuse-values`.
fn check_upgrades(helm: &Helm, previous: &str, values: &str) -> Result<()> {
    let image = "--set image.repository=registry.local/kube-vip,image.tag=v1";
    let old = helm.deploy(&format!("{previous} {image}"), values)?;
    let upgrade = |flags: &str, values| {
        compare(&old, &helm.deploy(&format!("{CHART} {flags}"), values)?)
            .with_context(|| format!("helm upgrade {flags}"))
    };
    upgrade(image, values)?;
    helm.shell.types("helm rollback lb 1 -n kube-system")?;
    upgrade("--reuse-values", "")?;
    upgrade(image, values).context("second upgrade")?;
    helm.uninstall()
}

#[test]
#[ignore = "needs Go kube-vip's chart in KUBE_VIP_GO_CHART"]
fn from_the_go_chart() -> Result<()> {
    let go = chart_from("KUBE_VIP_GO_CHART")?;
    let helm = Helm::start(Lab::bridge(1, 1)?)?;
    helm.admin.apply(POD_MONITORS)?;
    let defaults: Value =
        serde_saphyr::from_str(&helm.shell.types(&format!("helm show values {go}"))?)?;
    let changed: Value = serde_saphyr::from_str(ALL_GO_KEYS)?;
    for (key, default) in defaults.as_object().context("the chart has no values")? {
        ensure!(changed.get(key).is_some_and(|it| it != default), "{key} is not covered");
    }
    for values in ["", ALL_GO_KEYS, GO_SERVICE_VALUES, REMOVED_DEFAULTS, DUPLICATES] {
        check_upgrades(&helm, &go, values).with_context(|| format!("values: {values}"))?;
    }

    // The token is from before the upgrade, like that of a remaining Go Pod.
    helm.deploy(&go, GO_CONTROL_PLANE_VALUES)?;
    let token = helm.admin.token("kube-system", "kube-vip")?;
    let release = helm.deploy(
        &format!("{CHART} --reuse-values --set profile=go,image.repository=kube-vip"),
        "",
    )?;
    let authority = helm.server.kubeconfig().with_file_name("ca.crt");
    helm.shell.types(&format!(
        "curl -fsS --cacert {} -H 'Authorization: Bearer {token}' https://{}/api/v1/endpoints",
        authority.display(),
        helm.server.address()
    ))?;
    let node = helm.lab.host("n1");
    let launch = container(&release.daemon_set.to_string(), node, &helm.server, &helm.admin)?;
    let agent = Agent::start_as(node, "", &launch)?;
    eventually(TIMEOUT, "the API server at the VIP", || {
        helm.server.answers(helm.lab.host("c1"), VIPS[0])
    })
    .with_context(|| agent.log())
}

#[test]
#[ignore = "needs the released chart in KUBE_VIP_RELEASED_CHART"]
fn from_the_released_chart() -> Result<()> {
    let released = chart_from("KUBE_VIP_RELEASED_CHART")?;
    let helm = Helm::start(Lab::bridge(1, 0)?)?;
    let once_ignored = "{nameOverride: lb, namespaceOverride: network, extraLabels: {team: a}}";
    for values in ["", ALL_VALUES, GO_CONTROL_PLANE_VALUES, REMOVED_DEFAULTS, once_ignored] {
        check_upgrades(&helm, &released, values).with_context(|| format!("values: {values}"))?;
    }
    Ok(())
}
