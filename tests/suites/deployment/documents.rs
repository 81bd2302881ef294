//! Runs the commands of the control plane's guide verbatim.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Admin, Agent, ApiServer, LEASE, Lab, Reader, VIPS, commands, container, eventually};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

const GUIDE: &str = "docs/guides/control-plane.md";

/// Heading and manifest directory of each distribution; Talos embeds manifests in its configuration. The
/// distributions themselves do not run in the lab.
const DISTRIBUTIONS: [(&str, Option<&str>); 4] = [
    ("## kubeadm", Some("/etc/kubernetes/manifests")),
    ("## k3s", Some("/var/lib/rancher/k3s/server/manifests")),
    ("## RKE2", Some("/var/lib/rancher/rke2/server/manifests")),
    ("## Talos", None),
];

/// The default service account, which a controller creates in a real cluster.
const DEFAULT_ACCOUNT: &str =
    "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: default, namespace: kube-system}\n";

/// An administrator's host with an API server, and a client.
struct Site {
    reader: Reader,
    admin: Admin,
    server: ApiServer,
    lab: Lab,
}

impl Site {
    fn new() -> Result<Self> {
        let lab = Lab::bridge(1, 1)?;
        let node = lab.host("n1");
        let server = ApiServer::start(node)?;
        server.register(node, true)?;
        let (reader, admin) = (Reader::administrator(node, &server)?, Admin::new(&server, node)?);
        Ok(Self { reader, admin, server, lab })
    }

    fn follow(&self, heading: &str) -> Result<String> {
        let block = commands(GUIDE, heading)?.concat();
        // kubeadm itself does the rest in the tests with real clusters.
        let ours = block.split("\nkubeadm ").next().unwrap_or_default();
        self.reader.types(&ours.replace("192.168.0.40", &VIPS[0].to_string()))
    }

    fn agent(&self, manifest: &str) -> Result<Agent> {
        let node = self.lab.host("n1");
        Agent::start_as(node, "", &container(manifest, node, &self.server, &self.admin)?)
    }
}

#[test]
fn each_distribution_gets_its_control_planes_address() -> Result<()> {
    let mut site = Site::new()?;
    site.admin.apply(DEFAULT_ACCOUNT)?;
    site.reader.types("mkdir -p /etc/kubernetes/manifests")?;
    for (heading, directory) in DISTRIBUTIONS {
        // The later ones do so too.
        if heading == "## k3s" {
            site.server.refuse_anonymous_requests()?;
        }

        site.follow(heading)?;
        let manifests = match directory {
            Some(directory) => site
                .reader
                .types(&format!("for file in {directory}/*; do cat $file; echo ---; done"))?,
            None => {
                let document = site.reader.types("cat kube-vip.yaml")?;
                let document: Value = serde_saphyr::from_str(&document)?;
                ensure!(document["kind"] == "KubeInlineManifestConfig", "{document}");
                document["manifest"].as_str().context("no manifest")?.to_owned()
            }
        };
        site.admin.apply(&manifests).with_context(|| heading.to_owned())?;
        let runs = |text: &&str| text.contains("\nkind: DaemonSet") || text.contains("\nkind: Pod");
        let manifest = manifests.split("---\n").find(runs).context("nothing that runs")?;
        let mut agent = site.agent(manifest)?;
        let reached = eventually(TIMEOUT, "the API server, through the VIP", || {
            ensure!(site.server.holder(LEASE)?.as_deref() == Some("n1"), "wrong Lease holder");
            let answer = site.follow("## Verify")?;
            ensure!(answer == "ok" || answer.contains("Unauthorized"), "{answer}");
            site.server.answers(site.lab.host("c1"), VIPS[0])
        });
        reached.with_context(|| format!("{heading}: {}", agent.log()))?;
        if heading == "## k3s" {
            lose_etcd(&site, &agent)?;
        }
        ensure!(agent.stop()?.success(), "{heading}: the agent exited with an error");
    }

    site.follow("## A running cluster")?;
    add_chart(&site)
}

/// The API server keeps answering anonymous requests with 401.
fn lose_etcd(site: &Site, agent: &Agent) -> Result<()> {
    let node = site.lab.host("n1");
    let rule = "type filter hook output priority 0; tcp dport 2379 reject with tcp reset";
    let count = |text: &str| agent.log().matches(text).count();

    for (command, message) in [
        (format!("table ip etcd {{ chain out {{ {rule}; }}; }}"), "backend is down"),
        ("delete table ip etcd".to_owned(), "backend is up"),
    ] {
        let before = count(message);
        node.run(&["nft", &command])?;
        eventually(TIMEOUT, message, || {
            ensure!(count(message) > before, "{}", agent.log());
            Ok(())
        })?;
    }
    Ok(())
}

/// The chart's agents take neither the service account nor the metrics port of the control plane's.
fn add_chart(site: &Site) -> Result<()> {
    for verb in ["install", "upgrade"] {
        site.reader
            .types(&format!("helm {verb} kube-vip manifests/helm/kube-vip -n kube-system"))?;
        let agents = site.admin.get("/apis/apps/v1/namespaces/kube-system/daemonsets/kube-vip")?;
        let pod = &agents["spec"]["template"]["spec"];
        ensure!(pod["serviceAccountName"] == "kube-vip-chart", "{pod}");
        ensure!(pod.to_string().contains(":2113") && !pod.to_string().contains("2112"), "{pod}");
    }
    Ok(())
}
