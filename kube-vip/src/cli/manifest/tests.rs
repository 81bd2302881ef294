//! Compares generated manifests with Go kube-vip's output for its documented commands. The files in `manifest/golden`
//! hold that output, with IMAGE and VERSION as placeholders.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Parser;
use serde_json::{Value, json};

use super::*;
use crate::cli::{Cli, Command};
use crate::settings::{Kind, Takeover, Words, resolve};

const IMAGE: &str = "ghcr.io/kube-vip/kube-vip:v1.2.3";

fn run(line: &str, variables: &[(&str, &str)]) -> anyhow::Result<String> {
    let pair = |(name, text): &(&str, &str)| ((*name).to_owned(), (*text).to_owned());
    let variables: Words = variables.iter().map(pair).collect();
    let load = |flags: &Flags| resolve(&flags.0, &variables, None);
    match Cli::try_parse_from(line.split_whitespace())?.command {
        Command::Manifest(command) => command.yaml(load),
        Command::Kubeadm(command) => command.yaml(load),
        other => panic!("{other:?}"),
    }
}

fn golden(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../kube-vip-config/src/manifest/golden")
        .join(name);
    let text = fs::read_to_string(&path).unwrap_or_else(|it| panic!("{name}: {it}"));
    text.replace("IMAGE", IMAGE).replace("VERSION", env!("CARGO_PKG_VERSION"))
}

fn parse(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

fn parse_all(text: &str) -> Vec<Value> {
    text.split("\n---\n").map(parse).collect()
}

const PEERS: &str = "192.168.0.10:65000::false,192.168.0.11:65000::false";

/// Go kube-vip's documented commands after shell expansion, each with its golden file.
fn documented() -> [(String, &'static str); 9] {
    let arp = "--interface ens160 --address 192.168.0.40 --controlplane --services --arp \
               --leaderElection";
    let bgp = format!(
        "--interface ens160 --address 192.168.0.40 --controlplane --services --bgp \
         --localAS 65000 --bgpRouterID 192.168.0.2 --bgppeers {PEERS}"
    );
    [
        (format!("manifest pod {arp}"), "pod-arp.yaml"),
        (format!("manifest pod {bgp}"), "pod-bgp.yaml"),
        (format!("manifest daemonset {arp} --inCluster --taint"), "daemonset-arp.yaml"),
        (format!("manifest daemonset {bgp} --inCluster --taint"), "daemonset-bgp.yaml"),
        (
            "manifest daemonset --services --inCluster --arp --interface eth0".into(),
            "daemonset-services.yaml",
        ),
        (
            "manifest daemonset --interface ens160 --services --bgp --annotations \
             metal.equinix.com --inCluster"
                .into(),
            "daemonset-annotations.yaml",
        ),
        (
            "kubeadm init --interface eth0 --vip 192.168.1.100 --controlplane".into(),
            "kubeadm-init.yaml",
        ),
        (
            "manifest daemonset --interface eth0 --vip 192.168.0.1 --arp --leaderElection \
             --controlplane --services --inCluster --enableLoadBalancer"
                .into(),
            "daemonset-balancer.yaml",
        ),
        (
            "kubeadm init --interface ens192 --vip 192.168.254.80 --arp --leaderElection".into(),
            "kubeadm-old.yaml",
        ),
    ]
}

/// Go kube-vip's output, changed to mount `/etc/kubernetes` without `pki` instead of `admin.conf`.
fn of_old(name: &str) -> String {
    const MOUNTS: &str = "/etc/kubernetes
      name: kubeconfig
      readOnly: true
    - mountPath: /etc/kubernetes/pki
      name: pki-mask
      readOnly: true
";
    const VOLUMES: &str = "/etc/kubernetes
    name: kubeconfig
  - hostPath:
      path: /etc/kubernetes/pki/.kube-vip-mask
      type: DirectoryOrCreate
    name: pki-mask
";
    golden(name)
        .replace("/etc/kubernetes/admin.conf\n      name: kubeconfig\n", MOUNTS)
        .replace("/etc/kubernetes/admin.conf\n    name: kubeconfig\n", VOLUMES)
}

#[test]
fn documented_commands_match_the_output_of_go_kube_vip() {
    for (line, name) in documented() {
        let text = run(&format!("kube-vip {line} --image {IMAGE} --noBPF"), &[]).unwrap();
        assert_eq!(parse_all(&text), parse_all(&of_old(name)), "{line}");
    }
}

#[test]
fn the_ebpf_manifest_is_complete() {
    for (line, name) in [
        ("kubeadm init --controlplane --enableLoadBalancer", "own-pod.yaml"),
        ("manifest daemonset --services --inCluster", "own-daemonset.yaml"),
    ] {
        let flags = "--interface eth0 --address 192.168.0.40 --arp --leaderElection";
        let text = run(&format!("kube-vip {line} {flags} --image {IMAGE}"), &[]).unwrap();
        assert_eq!(parse_all(&text), parse_all(&golden(name)), "{line}");
    }
}

#[test]
fn ebpf_adds_its_requirements_and_changes_nothing_else() {
    for (line, name) in documented() {
        let mut manifest = parse(&run(&format!("kube-vip {line} --image {IMAGE}"), &[]).unwrap());
        let pod = match manifest.pointer("/spec/template") {
            Some(_) => manifest.pointer_mut("/spec/template").unwrap(),
            None => &mut manifest,
        };
        assert_ne!(pod["metadata"]["annotations"].take(), Value::Null);
        let metadata = pod["metadata"].as_object_mut().unwrap();
        metadata.retain(|_, value| !value.is_null());
        let container = &mut pod["spec"]["containers"][0];
        let named = |names: &[&str], list: &mut Value| {
            let list = list.as_array_mut().unwrap();
            let before = list.len();
            list.retain(|it| !names.contains(&it["name"].as_str().unwrap_or_default()));
            assert_eq!(before - list.len(), names.len(), "{names:?}");
        };
        let node_name = container["env"][2]["valueFrom"]["fieldRef"].as_object_mut().unwrap();
        assert!(node_name.remove("apiVersion").is_some());
        named(&["vip_keeponexit"], &mut container["env"]);
        named(&["bpffs", "cgroup", "run"], &mut container["volumeMounts"]);
        let security = container["securityContext"].as_object_mut().unwrap();
        assert_eq!(security.remove("appArmorProfile").is_none(), line.contains("daemonset"));
        for key in ["readOnlyRootFilesystem", "seLinuxOptions"] {
            assert!(security.remove(key).is_some(), "{key}");
        }
        let add = security["capabilities"]["add"].as_array_mut().unwrap();
        assert_eq!(add.split_off(2), ["BPF", "PERFMON"]);
        container["resources"] = json!({});
        let container = container.as_object_mut().unwrap();
        assert!(container.remove("livenessProbe").is_some());
        container.retain(|key, value| key != "volumeMounts" || value != &json!([]));
        let spec = pod["spec"].as_object_mut().unwrap();
        assert_eq!(spec.remove("priorityClassName").is_some(), line.contains("daemonset"));
        named(&["bpffs", "cgroup", "run"], &mut spec["volumes"]);
        spec.retain(|key, value| key != "volumes" || value != &json!([]));
        let text = of_old(name);
        // A control plane agent on the same node may already use port 2112.
        let text = match line.contains("--controlplane") || line.contains("kubeadm") {
            true => text,
            false => text.replace(":2112", ":2113"),
        };
        assert_eq!(manifest, parse(&text), "{line}");
    }
}

#[test]
fn rbac_without_bpf_matches_go_kube_vip() {
    for (line, name) in [
        ("manifest rbac --noBPF", "rbac.yaml"),
        ("manifest rbac --noBPF --role --rolebinding", "rbac-role.yaml"),
        ("manifest rbac --noBPF --role", "rbac-role.yaml"),
    ] {
        let text = run(&format!("kube-vip {line}"), &[]).unwrap();
        assert_eq!(parse_all(&text), parse_all(&golden(name)), "{line}");
    }
    // A ClusterRole bound in one namespace.
    let text = run("kube-vip manifest rbac --noBPF --rolebinding", &[]).unwrap();
    let cluster = golden("rbac.yaml");
    assert!(text.starts_with(cluster.rsplit_once("---").unwrap().0), "{text}");
    let binding = parse(text.rsplit("---\n").next().unwrap());
    assert_eq!(binding["kind"], "RoleBinding");
    assert_eq!(binding["roleRef"]["kind"], "ClusterRole");
}

#[test]
fn features_add_their_rules_and_nothing_else() {
    let rules = |line: &str| {
        let text = run(line, &[]).unwrap();
        parse(text.split("---\n").nth(1).unwrap())["rules"].as_array().unwrap().clone()
    };
    let plain = rules("kube-vip manifest rbac");
    let all = rules("kube-vip manifest rbac --features events,pools,raft");
    let (before, added) = all.split_at(plain.len());
    assert_eq!(before, plain);
    let added: Vec<_> = added.iter().map(|rule| (&rule["resources"][0], &rule["verbs"])).collect();
    assert_eq!(
        added,
        [
            (&json!("events"), &json!(["create", "patch"])),
            (&json!("configmaps"), &json!(["list", "watch"])),
            (&json!("services"), &json!(["patch"])),
        ]
    );
    let one = rules("kube-vip manifest rbac --features events");
    assert_eq!(one.len(), plain.len() + 1);
}

/// Each RBAC rule as `[namespace:]resource[=names] verbs`.
fn rights(flags: &str) -> Vec<String> {
    let text = run(&format!("kube-vip manifest rbac {flags}"), &[]).unwrap();
    let documents: Vec<Value> = text.split("---\n").map(parse).collect();
    let roles = documents.iter().filter(|it| !it["rules"].is_null());
    let words = |list: &Value| -> String {
        let words = list.as_array().into_iter().flatten().filter_map(Value::as_str);
        words.collect::<Vec<_>>().join(",")
    };
    let of = |role: &Value| -> Vec<String> {
        let place = role["metadata"]["namespace"].as_str().map(|it| format!("{it}:"));
        let rule = |rule: &Value| {
            let names = words(&rule["resourceNames"]);
            let names = if names.is_empty() { names } else { format!("={names}") };
            let what = words(&rule["resources"]);
            let verbs = words(&rule["verbs"]);
            format!("{}{what}{names} {verbs}", place.as_deref().unwrap_or_default())
        };
        role["rules"].as_array().unwrap().iter().map(rule).collect()
    };
    roles.flat_map(of).collect()
}

#[test]
fn permissions_match_the_settings() {
    let services =
        ["services get,list,watch", "services/status update", "endpointslices list,watch"];
    let nodes = "nodes list,patch,watch";
    let cluster = ["namespaces list,watch", "servicecidrs list,watch", "pods list"];
    let all_leases = "leases get,list,watch,create,update";
    let everything = [&services[..], &[nodes], &cluster, &[all_leases]].concat();
    assert_eq!(rights(""), everything, "it may be for anything");
    assert_eq!(rights("--services --servicesElection --takeOver=false"), everything);
    let own = |names: &str| {
        [
            "kube-system:leases get,list,watch,create".to_owned(),
            format!("kube-system:leases={names} update"),
        ]
    };
    let texts = |all: &[&str]| all.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
    let stores = "kube-vip-addresses,kube-vip-forwards,kube-vip-balancers,kube-vip-dhcp";
    let of_services = texts(&[&services[..], &[nodes], &cluster, &["leases get,list"]].concat());
    assert_eq!(
        rights("--services --takeOver=false"),
        [&of_services[..], &own(&format!("plndr-svcs-lock,kube-vip-services-lock,{stores}"))]
            .concat()
    );
    let spread = own(&format!(
        "plndr-svcs-lock,plndr-svcs-lock-2-of-2,kube-vip-services-lock,kube-vip-services-lock-2-of-2,{stores}"
    ));
    assert_eq!(
        rights("--services --servicesLeases 2 --takeOver=false"),
        [&of_services[..], &spread].concat()
    );
    assert!(!rights("--services").contains(&"pods list".to_owned()));
    assert_eq!(rights("--controlplane --address 10.0.0.1"), own("plndr-cp-lock"));
    let balanced = [&texts(&[nodes])[..], &own("plndr-cp-lock")].concat();
    assert_eq!(rights("--controlplane --address 10.0.0.1 --enableLoadBalancer"), balanced);
    let elsewhere = rights("--controlplane --address 10.0.0.1 --leaseName lan/vip");
    assert_eq!(elsewhere, ["lan:leases get,list,watch,create", "lan:leases=vip update"]);
    // A Role cannot grant access to cluster-scoped resources.
    let role = services.iter().chain([&all_leases]).map(|it| format!("kube-system:{it}"));
    assert_eq!(rights("--role"), role.collect::<Vec<_>>());
}

#[test]
fn rbac_grants_access_to_one_secret_only() {
    for (named, namespace, name) in [
        ("", "kube-system", "kube-vip"),
        (" --secretName vip", "kube-system", "vip"),
        (" --secretName network/vip", "network", "vip"),
    ] {
        let text = run(&format!("kube-vip manifest rbac --features raft{named}"), &[]).unwrap();
        let documents: Vec<Value> = text.split("---\n").map(parse).collect();
        let [_, _, _, role, binding] = &documents[..] else { panic!("{text}") };
        assert_eq!(role["metadata"]["namespace"], namespace);
        assert_eq!(
            role["rules"],
            json!([{
                "apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get"],
            }])
        );
        assert_eq!(binding["roleRef"]["name"], role["metadata"]["name"]);
    }
}

#[test]
fn raft_manifests_keep_state_on_the_host() {
    const FLAGS: &str = "--interface eth0 --address 10.0.0.1 --controlplane --arp \
                         --leaderElectionType raft --noBPF";
    let manifest =
        |command: &str| parse(&run(&format!("kube-vip {command} {FLAGS}"), &[]).unwrap());
    let first = manifest("kubeadm init");
    let host = json!({ "path": "/var/lib/kube-vip", "type": "DirectoryOrCreate" });
    assert_eq!(first["spec"]["volumes"][2]["hostPath"], host);
    let container = &first["spec"]["containers"][0];
    assert_eq!(container["volumeMounts"][2]["mountPath"], "/var/lib/kube-vip");
    let says = |manifest: &Value, name: &str, text: &str| {
        let variables = manifest["spec"]["containers"][0]["env"].as_array().unwrap();
        variables.contains(&json!({ "name": name, "value": text }))
    };
    assert!(says(&first, "vip_leaderelectiontype", "raft"));
    assert!(says(&first, "vip_startleader", "true"));
    // Joining nodes must not bootstrap the cluster.
    assert!(!says(&manifest("manifest pod"), "vip_startleader", "true"));
}

#[test]
fn a_secret_is_referenced_but_not_printed() {
    let variables = |command: &str, secret: &[(&str, &str)]| {
        let line = format!(
            "kube-vip manifest {command} --address 10.0.0.1 --controlplane --leaderElectionType raft"
        );
        let manifest = parse(&run(&line, secret).unwrap());
        let pod = manifest.pointer("/spec/template").unwrap_or(&manifest);
        let all = pod["spec"]["containers"][0]["env"].as_array().unwrap().clone();
        let about = |it: &Value| it["name"].as_str().unwrap().starts_with("vip_secret");
        all.into_iter().filter(about).collect::<Vec<_>>()
    };
    let reference = json!([{
        "name": "vip_secret", "valueFrom": { "secretKeyRef": { "key": "secret", "name": "vip" } },
    }]);
    for name in ["vip", "kube-system/vip"] {
        let found = variables(&format!("daemonset --inCluster --secretName {name}"), &[]);
        assert_eq!(json!(found), reference);
    }
    // Static Pods cannot reference Secrets, and no Pod can reference one in another namespace.
    for (command, name) in [("pod", "vip"), ("daemonset --inCluster", "network/vip")] {
        let found = variables(&format!("{command} --secretName {name}"), &[]);
        assert_eq!(json!(found), json!([{ "name": "vip_secretname", "value": name }]));
    }
    let told = ("vip_secret", "JHNOYkxIbVBVbEg3eHBSY1JhZ2Z3aHZ0a1BrQ3RyWEs=");
    let found = variables("pod --secretName vip", &[told]);
    assert!(json!(found).to_string().contains(told.1), "{found:?}");
}

#[test]
fn passwords_are_only_in_a_secret_and_changing_one_restarts_the_pods() {
    let bgp = "--bgp --peerAddress 10.0.0.1 --peerAS 65100";
    for command in ["install --pool 10.9.0.0/24", "daemonset --services --inCluster"] {
        for flag in ["--peerPass ", "--bgppeers 10.0.0.2:65100:"] {
            let [first, second] = ["pa$$word", "other"].map(|password| {
                run(&format!("kube-vip manifest {command} {bgp} {flag}{password}"), &[]).unwrap()
            });
            let (rest, daemon_set) = first.rsplit_once("---\n").unwrap();
            let secret = parse(rest.rsplit("---\n").next().unwrap());
            let (key, encoded) = secret["data"].as_object().unwrap().iter().next().unwrap();

            let decoded = STANDARD.decode(encoded.as_str().unwrap()).unwrap();
            assert!(decoded.ends_with(b"pa$$word") && !first.contains("pa$"), "{first}");
            let reference = json!({ "key": key, "name": secret["metadata"]["name"] });
            assert!(parse(daemon_set).to_string().contains(&reference.to_string()), "{first}");
            assert!(!second.ends_with(daemon_set));
        }
    }
}

#[test]
fn a_static_pod_escapes_what_a_kubelet_would_expand() {
    let line =
        "kube-vip manifest pod --services --bgp --peerAddress 10.0.0.1 --peerPass a$$b$(port)";
    assert!(run(line, &[]).unwrap().contains("a$$$$b$$(port)"));
}

#[test]
fn ebpf_needs_no_privileged_pod_and_mounts_are_read_only() {
    let flags =
        "--interface eth0 --address 10.0.0.1 --lbForwardingMethod masquerade --k8sConfigPath /k";
    let pod = parse(&run(&format!("kube-vip manifest pod {flags}"), &[]).unwrap());
    let container = &pod["spec"]["containers"][0];
    let security = &container["securityContext"];
    assert_eq!(security["privileged"], Value::Null);
    let all = json!(["NET_ADMIN", "NET_RAW", "BPF", "PERFMON"]);
    assert_eq!(security["capabilities"], json!({ "add": all, "drop": ["ALL"] }));
    let mounts = container["volumeMounts"].as_array().unwrap();
    for name in ["kubeconfig", "cgroup"] {
        assert!(mounts.iter().any(|it| it["name"] == name && it["readOnly"] == true), "{name}");
    }
}

#[test]
fn environment_variables_override_flags() {
    let variables =
        [("svc_enable", "true"), ("svc_namespace", "finance"), ("vip_interface", "eth9")];
    let text = run("kube-vip manifest pod --arp --interface eth0", &variables).unwrap();
    let manifest = parse(&text);
    assert_eq!(manifest["metadata"]["namespace"], "finance");
    assert!(text.contains("value: eth9") && text.contains("name: svc_enable"), "{text}");
}

#[test]
fn flags_become_container_environment_variables() {
    let flags = "--cgroupRoot /c --loseLeadership --loseLeadershiptTimeoutSeconds 9 --dnsMode dual \
                 --controlPlaneHealthCheckAddress https://localhost:6443/livez --instanceName a \
                 --debounceTime 300ms --table --address 10.0.0.1,fd00::1 --lbForwardingMethod \
                 masquerade --k8sConfigPath /k --prometheusHTTPServer=";
    let text = run(&format!("kube-vip manifest pod {flags} --noBPF"), &[]).unwrap();
    let container = &parse(&text)["spec"]["containers"][0];
    assert_eq!(container["securityContext"], json!({ "privileged": true }));
    assert_eq!(parse(&text)["spec"]["volumes"][0]["hostPath"]["path"], "/k");
    let variables = container["env"].as_array().unwrap().iter();
    let variables: Vec<_> = variables
        .map(|it| {
            format!("{}={}", it["name"].as_str().unwrap(), it["value"].as_str().unwrap_or(""))
        })
        .collect();
    assert_eq!(
        variables,
        [
            "vip_arp=false",
            "port=6443",
            "vip_nodename=",
            "instance_name=a",
            "vip_subnet=32,128",
            "dns_mode=dual",
            "dhcp_mode=dual",
            "vip_loseleadership=true",
            "vip_loseleadership_timeout_seconds=9",
            "vip_routingtable=true",
            "control_plane_health_check_address=https://localhost:6443/livez",
            "control_plane_health_check_period_seconds=5",
            "control_plane_health_check_timeout_seconds=3",
            "control_plane_health_check_failure_threshold=3",
            "address=10.0.0.1,fd00::1",
            "prometheus_server=",
            "debounce_time=300ms",
            "vip_cgrouproot=/c",
            "lb_fwdmethod=masquerade",
        ]
    );
}

#[test]
fn kubeadm_join_prints_the_same_manifest_as_init() {
    let flags = "--interface eth0 --vip 10.0.0.1 --arp";
    let first = run(&format!("kube-vip kubeadm init {flags}"), &[]).unwrap();
    let other = run(&format!("kube-vip kubeadm join {flags} --config /nowhere"), &[]).unwrap();
    assert_eq!(first, other);
}

#[test]
fn the_liveness_probe_targets_the_manifests_instance() {
    for (flags, instance) in [
        ("--controlplane --address 10.0.0.1", "control-plane"),
        ("--services", "default"),
        ("--services --instanceName Rack.1", "rack-1"),
    ] {
        let manifest = parse(&run(&format!("kube-vip manifest pod --arp {flags}"), &[]).unwrap());
        let command = &manifest["spec"]["containers"][0]["livenessProbe"]["exec"]["command"];
        assert_eq!(*command, json!(["/kube-vip", "status", "--alive", "--instance", instance]));
    }
}

#[test]
fn missing_settings_are_reported() {
    for (line, reported) in [
        ("kubeadm init --vip 10.0.0.1", "--interface is missing"),
        ("kubeadm init --interface eth0", "--address is missing"),
        ("manifest pod --controlplane --interface eth0", "--address is missing"),
        ("manifest pod --port x", "--port: \"x\" is invalid: expected an integer from 1 to 65535"),
        ("manifest pod --image a//b", "is invalid: expected an image"),
    ] {
        let error = run(&format!("kube-vip {line}"), &[]).unwrap_err().to_string();
        assert!(error.contains(reported), "{line}: {error}");
    }
}

#[test]
fn flags_imply_their_permissions() {
    let raft = "--controlplane --leaderElectionType raft --secretName shared";
    for (flags, feature) in [("--services --pools", "pools"), (raft, "raft")] {
        let rbac =
            |more| run(&format!("kube-vip manifest rbac --arp {flags} {more}"), &[]).unwrap();
        assert_eq!(rbac(String::new()), rbac(format!("--features {feature}")));
    }
}

#[test]
fn install_shares_no_object_with_the_control_plane() {
    let names = |line| -> Vec<Value> {
        let documents = run(line, &[]).unwrap();
        documents.split("\n---\n").map(|text| parse(text)["metadata"]["name"].take()).collect()
    };
    let installed = names("kube-vip manifest install --pool 10.0.0.0/28");
    for name in names("kube-vip manifest rbac") {
        assert!(!installed.contains(&name), "{name}");
    }
}

#[test]
fn install_refuses_a_pool_with_host_bits() {
    let error = run("kube-vip manifest install --pool 192.168.0.200/24", &[]).unwrap_err();
    assert!(error.to_string().contains("covers all of 192.168.0.0/24"), "{error}");
}

fn documents(command: &str) -> Vec<Value> {
    let text = run(&format!("kube-vip manifest {command}"), &[]).unwrap();
    text.split("\n---\n").map(parse).collect()
}

/// The settings of the agent that a manifest starts.
fn agent_settings(manifest: &str) -> Settings {
    let object = parse(manifest.rsplit("\n---\n").next().unwrap());
    let pod = object.pointer("/spec/template").unwrap_or(&object);
    let container = &pod["spec"]["containers"][0];

    let mut flags = Words::new();
    for argument in &container["args"].as_array().unwrap()[1..] {
        let (flag, text) = argument.as_str().unwrap().split_once('=').unwrap();
        flags.push((flag.trim_start_matches('-').to_owned(), text.to_owned()));
    }

    let mut variables = Words::new();
    for variable in container["env"].as_array().unwrap() {
        let name = variable["name"].as_str().unwrap();
        assert!(variables.iter().all(|(known, _)| known != name), "{name} is set twice");
        let text = match variable["valueFrom"]["secretKeyRef"]["key"].as_str() {
            Some(key) => {
                let mut objects = manifest.split("\n---\n").map(parse);
                let secret = objects.find(|object| object["kind"] == "Secret").unwrap();
                let bytes = STANDARD.decode(secret["data"][key].as_str().unwrap());
                String::from_utf8(bytes.unwrap()).unwrap()
            }
            None => variable["value"].as_str().unwrap_or_default().to_owned(),
        };
        variables.push((name.to_owned(), text));
    }
    resolve(&flags, &variables, None)
}

#[test]
fn every_given_setting_reaches_the_agent() {
    for setting in settings::all() {
        if ["config_file", "vip_nodename", "svc_enable"].contains(&setting.name) {
            continue;
        }
        let text = match setting.kind {
            Kind::Bool => (setting.default != "true").to_string(),
            Kind::Number(_, max) => max.to_string(),
            Kind::Word(words) => words[words.len() - 1].to_owned(),
            Kind::Duration => "7s".to_owned(),
            Kind::Object => r#"{"a":"b"}"#.to_owned(),
            Kind::Text | Kind::List => "other".to_owned(),
        };

        let mut line = "kube-vip manifest daemonset --inCluster --arp --vip 10.0.0.1".to_owned();
        let mut variables = vec![("svc_enable", "true")];
        match setting.flag {
            Some(flag) => line += &format!(" --{flag}={text}"),
            None => variables.push((setting.name, &text)),
        }

        let agent = agent_settings(&run(&line, &variables).unwrap());
        assert_eq!(agent.text(setting.name), text, "{}", setting.name);
    }
}

#[test]
fn empty_and_default_values_reach_the_agent() {
    let line = "kube-vip manifest install --pools=false --peerPort 10000 --lbClassName= \
                --prometheusHTTPServer=";
    let agent = agent_settings(&run(line, &[]).unwrap());

    assert!(!agent.is_on("pools_enable"));
    assert_eq!(agent.manager().unwrap().peer_port, 10000);
    assert_eq!(agent.text("lb_class_name"), "");
    assert_eq!(agent.text("prometheus_server"), "");
}

#[test]
fn only_install_declines_a_takeover_by_default() {
    for (command, expected) in [
        ("install --pool 10.0.0.0/28", Takeover::Never),
        ("install --pool 10.0.0.0/28 --takeOver", Takeover::Requested),
        ("pod --services --arp", Takeover::Implied),
        ("daemonset --services --arp", Takeover::Implied),
        ("daemonset --services --arp --takeOver=false", Takeover::Never),
    ] {
        let agent = agent_settings(&run(&format!("kube-vip manifest {command}"), &[]).unwrap());
        assert_eq!(agent.manager_options().takeover, expected, "{command}");
    }
}

#[test]
fn an_installation_names_all_its_objects() {
    for command in [
        "install --pool 10.0.0.0/28 --metallb --bgpSecretName routers",
        "install --pool 10.0.0.0/28 --narrowRoles",
        "daemonset --services --arp --inCluster",
        "rbac --services --features pools,egress,raft",
        "rbac --role --wireguard",
        "rbac --noBPF",
    ] {
        for object in documents(&format!("{command} --installation trial")) {
            for path in [
                "/metadata/name",
                "/roleRef/name",
                "/subjects/0/name",
                "/spec/selector/matchLabels",
                "/spec/template/metadata/labels",
                "/spec/template/spec/serviceAccountName",
            ] {
                let Some(name) = object.pointer(path) else { continue };
                assert!(name.to_string().contains("kube-vip-trial"), "{command}: {path} is {name}");
            }
        }
    }
}

#[test]
fn an_image_that_ignores_the_installation_gets_its_settings() {
    let manifest =
        run("kube-vip manifest install --pool 10.0.0.0/28 --installation trial", &[]).unwrap();
    let installation = agent_settings(&manifest).installation();
    assert_eq!(installation.name(), Some("trial"));

    let older = agent_settings(&manifest.replace("svc_installation", "unknown"));
    for (name, text) in installation.defaults() {
        assert_eq!(older.text(name), text);
    }
}

#[test]
fn narrow_roles_refuse_leases_per_service() {
    let line = "kube-vip manifest install --pool 10.0.0.0/28 --narrowRoles --servicesElection";
    let error = run(line, &[]).unwrap_err().to_string();
    assert!(error.contains("conflicts with --servicesElection"), "{error}");
}

#[test]
fn named_files_are_mounted_on_top_of_the_mask() {
    let pod = &documents(
        "pod --controlplane --arp --address 10.0.0.1 --noBPF \
         --controlPlaneHealthCheckCAPath /etc/kubernetes/pki/ca.crt \
         --etcdCACert /etc/kubernetes/pki/ca.crt --etcdKey /etc/kubernetes/pki/vip/etcd.key \
         --mount /etc/kubernetes/pki/vip/",
    )[0];

    let expected = json!([
        { "name": "kubeconfig", "hostPath": { "path": "/etc/kubernetes" } },
        { "name": "pki-mask", "emptyDir": {} },
        { "name": "host-2", "hostPath": { "path": "/etc/kubernetes/pki/ca.crt", "type": "File" } },
        { "name": "host-4", "hostPath": { "path": "/etc/kubernetes/pki/vip/", "type": "Directory" } },
    ]);
    assert_eq!(pod["spec"]["volumes"], expected);
}

#[test]
fn mount_refuses_relative_paths_and_the_ca_directory() {
    for path in ["ca.crt", "/etc/kubernetes/pki/", "/etc/", "/etc/kubernetes/pki/a/../"] {
        let error = run(&format!("kube-vip manifest pod --mount {path}"), &[]).unwrap_err();
        assert!(error.to_string().contains(path), "{error}");
    }
}
