//! RKE2's network: flannel with VXLAN, and Calico's Felix for Pod routes and NetworkPolicies.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use lab::{Host, Process, Services, eventually};

use super::cluster::TIMEOUT;
use super::flannel::start_flanneld;
use super::network::{Network, add_veth, path_from};

/// Everything else has its default, XDP included.
const SETTINGS: [(&str, &str); 9] = [
    ("FELIX_DATASTORETYPE", "kubernetes"),
    ("FELIX_IPTABLESBACKEND", "nft"),
    ("USE_POD_CIDR", "true"),
    // As in Canal's manifest.
    ("FELIX_DEFAULTENDPOINTTOHOSTACTION", "ACCEPT"),
    ("FELIX_IPV6SUPPORT", "false"),
    // Nothing may leave the lab.
    ("FELIX_USAGEREPORTINGENABLED", "false"),
    ("FELIX_METADATAADDR", "none"),
    ("FELIX_LOGFILEPATH", "none"),
    ("FELIX_LOGSEVERITYSYS", "none"),
];

/// Felix exits with 129 to have calico-node restart it, as when a link goes down and the detected MTU changes.
const SUPERVISOR: &str = r#"while setpriv --pdeathsig KILL "$0"; [ $? = 129 ]; do :; done"#;

/// What calico-node creates before it starts Felix.
const OBJECTS: &str = "\
{apiVersion: crd.projectcalico.org/v1, kind: ClusterInformation, metadata: {name: default}, spec: {datastoreReady: true}}
---
{apiVersion: crd.projectcalico.org/v1, kind: Tier, metadata: {name: default}, spec: {order: 1000000, defaultAction: Deny}}
";

pub(super) struct Canal {
    flannel: Vec<Process>,
    felix: Vec<Process>,
}

impl Canal {
    pub(super) fn start(services: &Services) -> Result<Self> {
        let objects = path_from("KUBE_VIP_FELIX_BPF", "the directory with Felix's filter.o")?;
        for entry in
            fs::read_dir(path_from("KUBE_VIP_CALICO_CRDS", "the directory of Calico's CRDs")?)?
        {
            let path = entry?.path();
            services
                .admin
                .apply(&fs::read_to_string(&path)?)
                .with_context(|| path.display().to_string())?;
        }
        eventually(TIMEOUT, "Calico's objects", || services.admin.apply(OBJECTS))?;
        let flannel = start_flanneld(services)?;
        for node in services.lab.nodes() {
            // Felix has fixed paths. The mounts are private to the node.
            node.shell(&format!(
                "mkdir -p /run/lib/calico/bpf /run/var/calico; cp '{}/filter.o' /run/lib/calico/bpf
                 mount -t overlay -o lowerdir=/run/lib:/usr/lib overlay /usr/lib
                 mkdir /run/var/kube-vip; mount --bind /run/var /var/lib",
                objects.display()
            ))?;
        }
        Ok(Self { flannel, felix: start_felix(services)? })
    }
}

fn start_felix(services: &Services) -> Result<Vec<Process>> {
    let program = path_from("KUBE_VIP_FELIX", "calico-felix")?;
    let mut daemons = Vec::new();
    for node in services.lab.nodes() {
        // A restarted Felix appends to its predecessor's log.
        fs::write(node.directory().join("felix.out"), "")?;
        let mut command = node.command("sh");
        command.args(["-c", SUPERVISOR]).arg(&program);
        command.envs(SETTINGS).env("FELIX_FELIXHOSTNAME", node.name());
        command.env("KUBECONFIG", services.server.kubeconfig());
        daemons.push(node.spawn("felix", command)?);
    }
    for daemon in &daemons {
        eventually(2 * TIMEOUT, "Felix's first update", || {
            let log = daemon.output() + &daemon.log();
            ensure!(log.contains("Completed first update to dataplane"), "{log}");
            ensure!(log.contains("XDP acceleration enabled"), "{log}");
            Ok(())
        })?;
    }
    Ok(daemons)
}

impl Network for Canal {
    /// Leaves the node's route to the Pod to Felix, so a Pod works only if Felix does.
    fn attach(&self, node: &Host, pod: &Host) -> Result<()> {
        let hash = node.shell(&format!("printf default.{} | sha1sum | cut -c-11", pod.name()))?;
        add_veth(node, &format!("cali{}", hash.trim()), pod)?;
        let (v4, v6, gateway) = (pod.v4(), pod.v6(), node.v4());
        pod.shell(&format!(
            "ip addr add {v4}/32 dev eth0; ip addr add {v6}/128 dev eth0 nodad
             ip route add default via {gateway} dev eth0 onlink"
        ))
        .map(drop)
    }

    /// Felix looks for foreign XDP programs when it starts, and then only every 90 s.
    fn resync(&mut self, services: &Services) -> Result<()> {
        self.felix.clear();
        self.felix = start_felix(services)?;
        Ok(())
    }

    fn check(&mut self) -> Result<()> {
        self.flannel.iter_mut().chain(&mut self.felix).try_for_each(Process::expect_running)?;
        for daemon in &self.felix {
            let log = daemon.output();
            let is_failure = |line: &&str| line.contains("XDP") && line.contains("did not succeed");
            let failures: Vec<_> = log.lines().filter(is_failure).take(3).collect();
            ensure!(failures.is_empty(), "Felix is disturbed: {failures:#?}");
        }
        Ok(())
    }
}
