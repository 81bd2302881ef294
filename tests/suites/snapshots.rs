//! What users and their scripts see, compared with the files in `tests/snapshots`. `KUBE_VIP_WRITE_DOCS=1` records
//! them again.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result, bail, ensure};
use lab::{
    Agent, Burst, Cluster, Config, Host, Lab, Reader, STATE_DIR, Services, Setup, VIPS, by_quorum,
    eventually, web,
};
use serde_json::Value;

use crate::pools::{install, on_one_link, without_agents};

const TIMEOUT: Duration = Duration::from_secs(60);

const MANIFESTS: [&str; 11] = [
    "manifest install --pool 192.168.0.220-192.168.0.229",
    "manifest install --installation edge --metallb",
    "manifest daemonset --inCluster --services --arp --interface eth0",
    "manifest daemonset --inCluster --services --bgp --bgppeers 192.168.0.1:65000:secret:false",
    "manifest pod --controlplane --arp --leaderElection --interface eth0 --address 192.168.0.40",
    "manifest rbac",
    "kubeadm init --interface eth0 --address 192.168.0.40",
    "uninstall kube-vip-main --manifest",
    "sample config",
    "sample config --interface eth0 --vip 192.168.0.75 --localPeer a:192.168.0.70:10000 --lbName web --lbPort 80 \
     --lbBackends 192.168.0.100:8080",
    "sample manifest",
];

#[test]
fn help_is_unchanged() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let shell = Reader::new(lab.host("n1"))?;

    let mut text = String::new();
    let mut commands = vec!["kube-vip".to_owned()];
    while let Some(command) = commands.pop() {
        let help = shell.types(&format!("COLUMNS=100 {command} --help"))?;
        let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        let names = listed.take_while(|line| !line.is_empty());
        let names = names.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let names: Vec<_> = names.filter(|name| !["", "help"].contains(name)).collect();
        commands.extend(names.iter().rev().map(|name| format!("{command} {name}")));
        text += &format!("$ {command} --help\n{help}\n\n");
    }
    expect_text("help.txt", &text)
}

#[test]
fn printed_manifests_are_unchanged() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let shell = Reader::new(lab.host("n1"))?;

    let mut text = String::new();
    for command in MANIFESTS {
        text +=
            &format!("$ kube-vip {command}\n{}\n\n", shell.types(&format!("kube-vip {command}"))?);
    }
    expect_text("manifests.txt", &text)
}

#[test]
fn a_host_keeps_its_json_metrics_and_files() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let balancers = web(&lab);
    let adapt = |config: &mut Config| {
        config.extra += "- {name: proxied, port: 81, bindToVip: true, forwardingMethod: proxy, \
                         backends: [{address: 10.77.0.11, port: 8080}]}\n";
        by_quorum(config);
        config.extra += "prometheusServer: ':2112'\nprometheusDetails: true\n";
    };

    Cluster::start_as(lab, &balancers, Setup { adapt, ..Setup::default() })?.explain(|cluster| {
        let owner = eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(VIPS[0]))?;
        for port in [80, 81] {
            cluster.client.connect(Burst::new((VIPS[0], port), 20))?.expect_all(20)?;
        }
        let agent = &*cluster.agents.on(&owner);
        agent.cli(&["server", "drain", "--balancer", "web", &agent.host().v4().to_string()])?;

        expect_fields("host.txt", |fields| {
            let explain = format!("explain tcp 10.77.0.200:40000 {}:80", VIPS[0]);
            for command in
                ["version", "status", "peers list", "server list", "top --once", &explain]
            {
                fields.add_output(agent, command)?;
            }
            fields.add_metrics(agent.host())?;
            fields.add_files(agent.host(), &["/run/kube-vip", STATE_DIR])?;
            fields.add_pinned_maps(agent.host())
        })
    })
}

#[test]
fn a_node_keeps_its_json_metrics_and_files() -> Result<()> {
    let mut cluster = without_agents(on_one_link()?)?;
    let pool = "--pool 10.77.0.110-10.77.0.119";
    install(
        &mut cluster,
        &format!(
            "kube-vip manifest install {pool} --prometheusHTTPServer :2112 | kubectl apply -f -"
        ),
    )?;

    cluster.explain(|cluster: &mut Services| {
        for node in cluster.node_names() {
            cluster.run_pod(&node, "web")?;
        }
        cluster.serve("web", "web", "")?;
        cluster.serve("refused", "web", "annotations: {kube-vip.io/loadbalancerIPs: 192.0.2.7}")?;
        cluster.expect_ingress("web", &["10.77.0.110"])?;
        let address = "10.77.0.110".parse()?;
        cluster.expect_all_pods(address)?;

        let owner = cluster.lab.owner_of(address)?;
        expect_fields("node.txt", |fields| {
            // Some fields exist only on the owner, the allocator or the Pod's node.
            for agent in &cluster.agents {
                for command in ["status", "doctor", "check --services --arp"] {
                    fields.add_output(agent, command)?;
                }
                fields.add_metrics(agent.host())?;
                fields.add_files(agent.host(), &["/run/kube-vip"])?;
            }

            let leases =
                cluster.admin.get("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases")?;
            for lease in leases["items"].as_array().context("no Leases")? {
                let metadata = &lease["metadata"];
                fields.add(&format!("Lease {}", metadata["name"]), &metadata["annotations"]);
            }
            let node = cluster.admin.get(&format!("/api/v1/nodes/{owner}"))?;
            fields.add("Node", &node["metadata"]["annotations"]);
            let service = cluster.service("web")?;
            fields.add("Service", &service["metadata"]["annotations"]);
            fields.add("Service status", &service["status"]);
            Ok(())
        })
    })
}

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("snapshots").join(name)
}

fn is_recording() -> bool {
    env::var_os("KUBE_VIP_WRITE_DOCS").is_some()
}

fn expect_text(name: &str, text: &str) -> Result<()> {
    let text = text.replace(env!("CARGO_PKG_VERSION"), "VERSION");
    if is_recording() {
        fs::write(path(name), &text)?;
    }

    let recorded = fs::read_to_string(path(name))?;
    for (number, (line, expected)) in (1..).zip(text.lines().zip(recorded.lines())) {
        ensure!(
            line == expected,
            "tests/snapshots/{name}:{number}: expected {expected:?}, found {line:?}"
        );
    }
    ensure!(text == recorded, "tests/snapshots/{name} has another length");
    Ok(())
}

/// Waits until every recorded field is there. Further ones break no script.
fn expect_fields(name: &str, observe: impl Fn(&mut Fields) -> Result<()>) -> Result<()> {
    let observed = || {
        let mut fields = Fields::default();
        observe(&mut fields).map(|()| fields.0)
    };
    if is_recording() {
        // Leave out what only a starting agent shows.
        let early = observed()?;
        std::thread::sleep(Duration::from_secs(15));
        let lines: String =
            early.intersection(&observed()?).map(|line| format!("{line}\n")).collect();
        fs::write(path(name), lines)?;
    }

    let recorded: BTreeSet<_> =
        fs::read_to_string(path(name))?.lines().map(str::to_owned).collect();
    eventually(TIMEOUT, &format!("the fields of tests/snapshots/{name}"), || {
        let missing = &recorded - &observed()?;
        ensure!(missing.is_empty(), "missing: {missing:#?}");
        Ok(())
    })
}

/// Names and types, without the values, which differ between runs.
#[derive(Default)]
struct Fields(BTreeSet<String>);

impl Fields {
    fn add(&mut self, path: &str, value: &Value) {
        let kind = match value {
            Value::Null => return,
            Value::Bool(_) => "boolean".to_owned(),
            Value::Number(number) if path.ends_with(".format") => number.to_string(),
            Value::Number(_) => "number".to_owned(),
            Value::String(text) => match serde_json::from_str(text) {
                Ok(inner @ Value::Object(_)) => return self.add(path, &inner),
                _ => "string".to_owned(),
            },
            Value::Array(items) => {
                return items.iter().for_each(|item| self.add(&format!("{path}[]"), item));
            }
            Value::Object(entries) => {
                for (key, value) in entries {
                    // Such keys are data: counters that happen to be set, addresses, hashes and the lab's names.
                    let digits = key.chars().filter(char::is_ascii_digit).count();
                    let is_data = path.ends_with(".counters")
                        || digits > 2
                        || key.contains("::")
                        || key.len() == 2 && digits == 1;
                    self.add(&format!("{path}.{}", if is_data { "*" } else { key }), value);
                }
                return;
            }
        };
        self.0.insert(format!("{path}: {kind}"));
    }

    fn add_output(&mut self, agent: &Agent, command: &str) -> Result<()> {
        let program = lab::program()?;
        // Some commands exit with 1 if they have found something.
        let script = format!("'{}' {command} -o json | grep .", program.display());
        let text = agent.host().shell(&script)?;
        let output = serde_json::from_str(&text).with_context(|| format!("{command}: {text}"))?;
        self.add(&format!("{} ", command.split(' ').next().unwrap_or_default()), &output);
        Ok(())
    }

    fn add_metrics(&mut self, host: &Host) -> Result<()> {
        let (_, page) = host.page((host.v4(), 2112).into(), "/metrics")?;
        for line in page.lines().filter(|line| !line.starts_with("# HELP")) {
            if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
                self.0.insert(format!("metric {name_and_type}"));
            } else if let Some((name, labels)) = line.split_once('{') {
                let labels = labels.split("\",").filter_map(|label| Some(label.split_once('=')?.0));
                self.0.extend(labels.map(|label| format!("metric {name} label {label}")));
            }
        }
        Ok(())
    }

    /// Adds each file's name, and the fields of the JSON objects in it, whatever frames them.
    fn add_files(&mut self, host: &Host, directories: &[&str]) -> Result<()> {
        for file in
            host.shell(&format!("find {} -type f ! -name '*.new'", directories.join(" ")))?.lines()
        {
            let name = format!("file {file} ");
            self.0.insert(name.trim_end().to_owned());

            let bytes = fs::read(format!("/proc/{}/root{file}", host.holder()))?;
            let mut rest = bytes.as_slice();
            while let Some(start) = rest.iter().position(|byte| b"{[".contains(byte)) {
                let mut values = serde_json::Deserializer::from_slice(&rest[start..]).into_iter();
                let length = match values.next() {
                    Some(Ok(value)) => {
                        self.add(&name, &value);
                        values.byte_offset()
                    }
                    _ => 1,
                };
                rest = &rest[start + length..];
            }
        }
        Ok(())
    }

    fn add_pinned_maps(&mut self, host: &Host) -> Result<()> {
        const PINS: &str = "/sys/fs/bpf/kube-vip/default/v1";
        let script = format!(
            "cd {PINS}; for map in [A-Z]*; do echo $map $(bpftool -j map show pinned $map); done"
        );
        for line in host.shell(&format!("export LC_ALL=C; {script}"))?.lines() {
            let Some((name, json)) = line.split_once(' ') else { bail!("no map {line}") };
            let map: Value = serde_json::from_str(json)?;
            let (kind, key, value) = (&map["type"], &map["bytes_key"], &map["bytes_value"]);
            self.0.insert(format!("map {PINS}/{name}: {kind}, key {key}, value {value}"));
        }
        Ok(())
    }
}
