//! `kube-vip uninstall` with real agents, API server, DaemonSet controller and garbage collector.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kube_vip_kubernetes::inspect::{items, text};
use lab::{Kubernetes, Lab, Process, Reader, Topology, eventually, kubernetes_program, program};
use serde_json::{Value, json};

use super::kubelets::{self, GO_IMAGE, Kubelets, PODS};

const TIMEOUT: Duration = Duration::from_secs(90);

const NODES: [&str; 2] = ["n1", "n2"];

const DAEMON_SETS: &str = "/apis/apps/v1/namespaces/kube-system/daemonsets";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const RECORDS: &str = "/api/v1/namespaces/kube-system/podtemplates";

const SERVICES: &str = "kube-vip manifest install --interface eth0 --pool 10.77.0.100-10.77.0.120 \
    --image registry.local/kube-vip:v1";

const CONTROL_PLANE: &str = "(kube-vip manifest rbac; echo ---; kube-vip manifest daemonset \
    --inCluster --taint --arp --leaderElection --interface eth0 --controlplane \
    --address 10.77.0.100)";

const CHART: &str = "kube-vip manifests/helm/kube-vip -n kube-system --set env.vip_interface=eth0";

#[test]
fn an_interrupted_run_spares_a_reinstallation_and_former_nodes_are_cleaned() -> Result<()> {
    Site::test("x1", |site| {
        site.install(SERVICES, "default")?;
        site.kubelets.offline.extend(NODES);
        let mut command = site.spawn("kube-vip-services")?;
        let late_pod = site.wait_for_cleanup_pod("n2", "Pending")?;
        command.kill()?;

        // Only the record still knows the image.
        site.kubelets.offline.remove("n1");
        let output = site.uninstall("kube-vip-services --timeout 6", 1)?;
        expect_text(&output, "with registry.local/kube-vip:v1")?;
        expect_text(&output, "n2: not cleaned: the cleanup Pod did not start: ImagePullBackOff")?;

        let mut command = site.spawn("kube-vip-services")?;
        site.wait_for_cleanup_pod("n2", "Pending")?;
        site.shell.types(&format!("{SERVICES} | kubectl apply -f -"))?;
        expect_text(&site.finish(&mut command, 1)?, "installed again")?;
        site.kubelets.offline.clear();
        site.wait_for_agents("default")?;

        let selector = json!({ "nodeSelector": { "role": "edge" } });
        let change = json!({ "spec": { "template": { "spec": selector } } });
        site.cluster.admin.merge(&format!("{DAEMON_SETS}/kube-vip-services"), &change)?;
        site.wait_for_none(PODS)?;
        expect_refusal_after_expiry(site, &late_pod)?;

        site.uninstall("kube-vip-services", 0)?;
        site.expect_clean()
    })
}

/// No agent runs now, as in the middle of an upgrade.
fn expect_refusal_after_expiry(site: &mut Site, pod: &Value) -> Result<()> {
    let expiry: u64 = text(&pod["spec"]["containers"][0]["env"][0]["value"]).parse()?;
    eventually(TIMEOUT, "the Pod's expiry", || {
        ensure!(std::time::UNIX_EPOCH.elapsed()?.as_secs() > expiry);
        Ok(())
    })?;

    let mut cleanup = kubelets::start(&site.cluster, "n2", pod)?;
    expect_text(&site.finish(cleanup.process(), 1)?, "expired")?;
    site.expect_programs("n2")
}

#[test]
fn a_deleted_daemon_set_is_cleaned_up_beside_other_balancers() -> Result<()> {
    Site::test("x1", |site| {
        site.install(SERVICES, "default")?;
        let output = site.uninstall("kube-vip-servces", 0)?;
        expect_text(&output, "run `kube-vip uninstall kube-vip-services -n kube-system`")?;

        let admin = &site.cluster.admin;
        let mut neighbour = admin.get(PODS)?["items"][0]["spec"].take();
        admin.delete(&format!("{DAEMON_SETS}/kube-vip-services"))?;
        site.wait_for_none(PODS)?;
        site.annotate_nodes("kube-vip.io/services-peer")?;
        site.create_leases(&[
            "kube-vip-balancers",
            "kube-vip-services-lock-2-of-4",
            "kubevip-web",
        ])?;

        site.cluster.admin.apply(&go_daemon_set())?;
        expect_text(&site.uninstall("kube-vip-ds", 1)?, "Go kube-vip")?;
        expect_text(&site.uninstall("typo", 1)?, "no such DaemonSet")?;

        // Another agent with the same instance is about to take over n2's data plane.
        neighbour["nodeName"] = json!("n2");
        let metadata = json!({ "name": "neighbour", "namespace": "default" });
        neighbour["serviceAccountName"] = json!("default");
        let pod =
            json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": neighbour });
        site.cluster.admin.apply(&pod.to_string())?;

        let output = site.uninstall("kube-vip-services", 0)?;
        expect_text(&output, "n2: skipped, since the Pod default/neighbour")?;
        site.expect_programs("n2")?;
        ensure!(site.annotated_nodes("kube-vip.io/services-peer")? == ["n2"]);
        ensure!(site.has_lease("kube-vip-balancers"));

        site.cluster.admin.delete("/api/v1/namespaces/default/pods/neighbour")?;
        let mut job = site.start_job("kube-vip uninstall kube-vip-services --manifest")?;
        site.finish(job.process(), 0)?;
        ensure!(site.annotated_nodes("kube-vip.io/services-peer")?.is_empty());
        ensure!(!site.has_lease("kube-vip-balancers"));
        ensure!(!site.has_lease("kube-vip-services-lock-2-of-4"));
        ensure!(site.has_lease("kubevip-web"));

        remove_named_installation(site)?;
        let go = format!("{DAEMON_SETS}/kube-vip-ds");
        ensure!(site.cluster.admin.get(&go)?["metadata"]["generation"] == 1);
        site.cluster.admin.delete(&go)?;
        site.expect_clean()
    })
}

fn remove_named_installation(site: &mut Site) -> Result<()> {
    let own =
        ["kube-vip-a-lock", "kube-vip-a-lock-pool-dmz", "kube-vip-a-pools", "kube-vip-a-dhcp"];
    let kept = ["kube-vip-a-forwards", "kube-vip-a-b-lock", "kube-vip-a-locker-lock"];
    site.create_leases(&own)?;
    site.create_leases(&kept)?;
    let record = json!({ "metadata": { "annotations": { "port": "open" } } });
    site.cluster.admin.merge(&format!("{LEASES}/kube-vip-a-forwards"), &record)?;
    site.annotate_nodes("kube-vip.io/services-peer-a")?;
    site.annotate_nodes("kube-vip.io/services-peer-a-b")?;

    let dead = json!({ "conditions": [{ "type": "Ready", "status": "Unknown" }] });
    site.cluster.admin.set_status("/api/v1/nodes/n2", &dead)?;
    expect_text(&site.uninstall("kube-vip-a", 1)?, "these nodes were not cleaned: n2;")?;
    site.cluster.server.set_ready("n2", true)?;
    site.uninstall("kube-vip-a", 0)?;

    ensure!(!own.iter().any(|lease| site.has_lease(lease)));
    ensure!(kept.iter().all(|lease| site.has_lease(lease)));
    ensure!(site.annotated_nodes("kube-vip.io/services-peer-a")?.is_empty());
    ensure!(site.annotated_nodes("kube-vip.io/services-peer-a-b")? == NODES);
    Ok(())
}

fn go_daemon_set() -> String {
    format!(
        "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: kube-vip-ds, namespace: kube-system}},
          spec: {{selector: {{matchLabels: {{app: go}}}}, template: {{metadata: {{labels: {{app: go}}}},
            spec: {{hostNetwork: true, tolerations: [{{operator: Exists}}],
              containers: [{{name: kube-vip, image: '{GO_IMAGE}', args: [manager, --services]}}]}}}}}}}}"
    )
}

#[test]
fn standby_pods_spare_an_upgrade_and_clean_up_without_the_api_server() -> Result<()> {
    Site::test("n1", |site| {
        site.install(CONTROL_PLANE, "control-plane")?;

        site.kubelets.offline.insert("n1");
        let mut command = site.spawn("kube-vip-ds")?;
        site.wait_for_cleanup_pod("n2", "Running")?;
        command.kill()?;
        site.kubelets.offline.clear();
        site.wait_for_cleanup_pod("n1", "Running")?;

        let daemon_set = site.cluster.admin.get(&format!("{DAEMON_SETS}/kube-vip-ds"))?;
        ensure!(daemon_set["metadata"]["generation"] == 1, "{daemon_set}");

        // An upgrade of n2 takes longer than a standby Pod would wait for the VIP.
        site.stop_agent("n2")?;
        site.wait("the VIP", |site| {
            site.cluster.server.answers(site.cluster.lab.host("n2"), lab::VIPS[0])
        })?;
        std::thread::sleep(Duration::from_secs(35));
        site.expect_programs("n2")?;

        // The VIP goes away, and no kubelet learns of a deletion.
        site.stop_agent("n1")?;
        site.cluster.server.process().kill()?;
        eventually(TIMEOUT, "clean nodes", || site.expect_clean_nodes())
    })
}

#[test]
fn nodes_without_a_standby_pod_are_named_when_the_api_server_is_lost() -> Result<()> {
    Site::test("n1", |site| {
        site.install(CONTROL_PLANE, "control-plane")?;
        site.kubelets.offline.insert("n2");

        let mut command = site.spawn("kube-vip-ds --timeout 5")?;
        site.wait("the deletion", |_| expect_text(&command.output(), "deleted the DaemonSet"))?;
        site.cluster.server.process().kill()?;

        let exit = command.wait(TIMEOUT)?.context("the command still runs")?;
        ensure!(exit.code() == Some(1), "{exit}");
        expect_text(&command.log(), "the API server no longer answers")?;
        expect_text(&command.log(), "these nodes were not cleaned: n2;")
    })
}

#[test]
fn the_argo_cd_hook_cleans_up_only_after_the_deletion() -> Result<()> {
    Site::test("x1", |site| {
        site.install(&format!("helm template {CHART}"), "default")?;
        expect_text(&site.uninstall("kube-vip -n default", 1)?, "--namespace kube-system")?;

        let hook = format!(
            "helm template {CHART} -s templates/uninstall.yaml --set uninstallHook.argoCD=true"
        );
        let mut job = site.start_job(&format!("{hook} --set uninstallHook.timeoutSeconds=1"))?;
        expect_text(&site.finish(job.process(), 1)?, "still installed")?;
        site.wait_for_agents("default")?;

        site.shell.types(&format!("helm template {CHART} | kubectl delete -f -"))?;
        let mut job = site.start_job(&hook)?;
        site.finish(job.process(), 0)?;
        site.expect_clean()
    })
}

fn expect_text(output: &str, text: &str) -> Result<()> {
    ensure!(output.contains(text), "no {text:?} in:\n{output}");
    Ok(())
}

/// Two nodes, and an administrator on x1.
struct Site {
    kubelets: Kubelets,
    _controllers: Process,
    shell: Reader,
    /// Numbers the commands' logs.
    runs: u32,
    cluster: Kubernetes,
}

impl Site {
    fn test(server: &str, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let lab = Lab::new(&Topology::bridge(2, 1)?.and("x1")?)?;
        let cluster = Kubernetes::with_server_on(lab, server)?;
        let host = cluster.lab.host("x1");

        let mut command = host.command(kubernetes_program("kube-controller-manager")?);
        command.arg("--kubeconfig").arg(cluster.server.kubeconfig()).env("NO_PROXY", "*");
        command.arg("--controllers=daemonset,garbagecollector,serviceaccount");
        command.args(["--secure-port=0", "--leader-elect=false"]);
        let _controllers = host.spawn("controllers", command)?;
        eventually(TIMEOUT, "the controllers", || {
            cluster.admin.get("/api/v1/namespaces/kube-system/serviceaccounts/default")
        })?;

        let shell = Reader::administrator(host, &cluster.server)?;
        let mut site =
            Self { kubelets: Kubelets::default(), _controllers, shell, runs: 0, cluster };
        test(&mut site).with_context(|| site.kubelets.logs())
    }

    /// The kubelets work only during a wait.
    fn wait<T>(&mut self, what: &str, mut probe: impl FnMut(&Self) -> Result<T>) -> Result<T> {
        eventually(TIMEOUT, what, || {
            self.kubelets.sync(&self.cluster)?;
            probe(self)
        })
    }

    fn install(&mut self, print_manifest: &str, instance: &str) -> Result<()> {
        self.shell.types(&format!("{print_manifest} | kubectl apply -f -"))?;
        self.wait_for_agents(instance)
    }

    fn wait_for_agents(&mut self, instance: &str) -> Result<()> {
        let probe = format!("'{}' status --alive --instance {instance}", program()?.display());
        self.wait("the agents", |site| {
            for node in NODES {
                site.expect_programs(node)?;
                site.cluster.lab.host(node).shell(&probe)?;
            }
            Ok(())
        })
    }

    /// Deletes the Pod, whose successor cannot start.
    fn stop_agent(&mut self, node: &'static str) -> Result<()> {
        self.kubelets.offline.insert(node);
        let pod = self.pod(node, "kube-vip", "Running")?;
        let path = format!("{PODS}/{}", text(&pod["metadata"]["name"]));
        self.cluster.admin.delete_within(&path, 30)?;
        self.wait("the next Pod", |site| site.pod(node, "kube-vip", "Pending")).map(drop)
    }

    fn wait_for_cleanup_pod(&mut self, node: &str, phase: &str) -> Result<Value> {
        self.wait("a cleanup Pod", |site| site.pod(node, "cleanup", phase))
    }

    fn pod(&self, node: &str, container: &str, phase: &str) -> Result<Value> {
        let query = format!("{PODS}?fieldSelector=spec.nodeName={node},status.phase={phase}");
        let pods = self.cluster.admin.get(&query)?;
        let found =
            items(&pods["items"]).find(|pod| pod["spec"]["containers"][0]["name"] == container);
        found.cloned().with_context(|| format!("{node} has no {phase} Pod with {container}"))
    }

    fn wait_for_none(&mut self, path: &str) -> Result<()> {
        self.wait(path, |site| {
            let list = site.cluster.admin.get(path)?;
            ensure!(list["items"] == json!([]), "{list}");
            Ok(())
        })
    }

    fn spawn(&mut self, arguments: &str) -> Result<Process> {
        let host = self.cluster.lab.host("x1");
        let mut command = host.command(program()?);
        command.arg("uninstall").args(arguments.split(' '));
        command.env("KUBECONFIG", self.cluster.server.kubeconfig());

        self.runs += 1;
        host.spawn(&format!("uninstall-{}", self.runs), command)
    }

    /// Applies a Job's permissions, and runs its container with them.
    fn start_job(&mut self, print_manifest: &str) -> Result<lab::Agent> {
        let manifest = self.shell.types(print_manifest)?;
        let (permissions, job) = manifest.rsplit_once("\n---\n").context("no permissions")?;
        self.cluster.admin.apply(permissions)?;

        self.runs += 1;
        let mut pod = serde_saphyr::from_str::<Value>(job)?["spec"]["template"].take();
        pod["metadata"]["name"] = json!(format!("job-{}", self.runs));
        kubelets::start(&self.cluster, "c1", &pod)
    }

    /// Returns all output.
    fn finish(&mut self, process: &mut Process, code: i32) -> Result<String> {
        let exit = self.wait("the exit", |_| process.ended()?.context(process.output()))?;
        let output = process.output() + &process.log();
        println!("{output}");
        ensure!(exit.code() == Some(code), "{exit}: {output}");
        Ok(output)
    }

    fn uninstall(&mut self, arguments: &str, code: i32) -> Result<String> {
        let mut process = self.spawn(arguments)?;
        self.finish(&mut process, code)
    }

    fn expect_programs(&self, node: &str) -> Result<()> {
        ensure!(self.cluster.lab.host(node).has_balancer("eth0")?, "{node} has no programs");
        Ok(())
    }

    fn expect_clean_nodes(&self) -> Result<()> {
        for node in self.cluster.lab.nodes() {
            let pins = node.pins()?;
            ensure!(pins.is_empty(), "{} has {pins:?}", node.name());
            ensure!(!node.has_balancer("eth0")?, "{} has programs", node.name());

            let rest = node.shell("nft list tables; bpftool cgroup tree /sys/fs/cgroup")?;
            ensure!(!rest.contains("kube") && !rest.contains("connect"), "{}: {rest}", node.name());
        }
        Ok(())
    }

    fn expect_clean(&mut self) -> Result<()> {
        for path in [DAEMON_SETS, PODS, RECORDS] {
            self.wait_for_none(path)?;
        }
        self.wait("clean nodes", Self::expect_clean_nodes)
    }

    fn create_leases(&self, names: &[&str]) -> Result<()> {
        for name in names {
            self.cluster.admin.apply(&format!(
                "{{apiVersion: coordination.k8s.io/v1, kind: Lease, \
                  metadata: {{name: {name}, namespace: kube-system}}}}"
            ))?;
        }
        Ok(())
    }

    fn has_lease(&self, name: &str) -> bool {
        self.cluster.admin.get(&format!("{LEASES}/{name}")).is_ok()
    }

    /// As killed agents leave them.
    fn annotate_nodes(&self, key: &str) -> Result<()> {
        let change = json!({ "metadata": { "annotations": { key: "{}" } } });
        for node in NODES {
            self.cluster.admin.merge(&format!("/api/v1/nodes/{node}"), &change)?;
        }
        Ok(())
    }

    fn annotated_nodes(&self, key: &str) -> Result<Vec<&'static str>> {
        let mut annotated = Vec::new();
        for node in NODES {
            let object = self.cluster.admin.get(&format!("/api/v1/nodes/{node}"))?;
            if object["metadata"]["annotations"].get(key).is_some() {
                annotated.push(node);
            }
        }
        Ok(annotated)
    }
}
