//! MetalLB in a [`Services`] cluster: its CRDs and Pod objects, and the real programs or stand-ins.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::net::if_::if_nametoindex;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::background::Background;
use crate::frame::{FramePayload, arp_reply};
use crate::observer::listen_until;
use crate::{Admin, Host, Process, Router, Services, eventually, sys};

const NAMESPACE: &str = "metallb-system";
const TIMEOUT: Duration = Duration::from_secs(60);

const KINDS: [(&str, &str); 6] = [
    ("L2Advertisement", "l2advertisements"),
    ("BGPAdvertisement", "bgpadvertisements"),
    ("BGPPeer", "bgppeers"),
    ("BFDProfile", "bfdprofiles"),
    ("Community", "communities"),
    ("IPAddressPool", "ipaddresspools"),
];

/// What runs in MetalLB's Pods.
#[derive(Debug)]
pub enum Speakers {
    /// A directory with `controller`, `speaker` and `crds/`.
    Real(PathBuf),
    /// Like a real speaker, n1 answers ARP from a packet socket.
    ArpStandIn(Vec<Ipv4Addr>),
    /// BIRD on every node, as a peer of [`frr_for_nodes`](crate::frr_for_nodes).
    BgpStandIn(Vec<Ipv4Addr>),
}

/// A running controller, and a speaker on each node.
#[derive(Debug, Default)]
pub struct MetalLb {
    /// The real programs, by host.
    pub processes: BTreeMap<String, Process>,
    responder: Option<Background<()>>,
    routers: Vec<Router>,
    pods: Vec<String>,
}

impl MetalLb {
    /// Creates the namespace and the CRDs. Without the real ones, any `spec` is accepted.
    pub fn install_crds(cluster: &Services, real: Option<&Path>) -> Result<()> {
        let admin = &cluster.admin;
        admin.apply(&format!(
            "{{apiVersion: v1, kind: Namespace, metadata: {{name: {NAMESPACE}}}}}"
        ))?;
        match real {
            Some(directory) => fs::read_dir(directory.join("crds"))?.try_for_each(|file| admin.apply(&fs::read_to_string(file?.path())?))?,
            None => KINDS.iter().try_for_each(|(kind, plural)| {
                admin.apply(&format!(
                    "{{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, \
                     metadata: {{name: {plural}.metallb.io}}, spec: {{group: metallb.io, scope: Namespaced, \
                     names: {{kind: {kind}, plural: {plural}}}, versions: [{{name: {}, served: true, storage: true, \
                     subresources: {{status: {{}}}}, \
                     schema: {{openAPIV3Schema: {{type: object, x-kubernetes-preserve-unknown-fields: true}}}}}}]}}}}",
                    version(kind)
                ))
            })?,
        }
        eventually(TIMEOUT, "MetalLB's API", || {
            admin.get(&format!("/api/v1/namespaces/{NAMESPACE}/serviceaccounts/default"))?;
            KINDS.iter().try_for_each(|(kind, _)| admin.get(&Self::path(kind)).map(drop))
        })
    }

    pub fn delete_crds(admin: &Admin) -> Result<()> {
        const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        KINDS
            .iter()
            .try_for_each(|(_, plural)| admin.delete(&format!("{CRDS}/{plural}.metallb.io")))
    }

    pub fn delete_objects(admin: &Admin) -> Result<()> {
        KINDS.iter().try_for_each(|(kind, _)| admin.delete(&Self::path(kind)))
    }

    /// The API path of a kind's objects.
    pub fn path(kind: &str) -> String {
        let plural = KINDS.iter().find(|it| it.0 == kind).map_or("", |it| it.1);
        format!("/apis/metallb.io/{}/namespaces/{NAMESPACE}/{plural}", version(kind))
    }

    pub fn apply(admin: &Admin, kind: &str, name: &str, spec: &str) -> Result<()> {
        admin.apply(&format!(
            "{{apiVersion: metallb.io/{}, kind: {kind}, metadata: {{name: {name}, namespace: {NAMESPACE}}}, spec: {{{spec}}}}}",
            version(kind)
        ))
    }

    /// Starts the Pods, which are not ready yet.
    pub fn start(cluster: &Services, speakers: &Speakers) -> Result<Self> {
        let mut metallb = Self::default();
        for host in cluster.lab.nodes().chain([cluster.server.host()]) {
            let (node, component) = (host.name(), component(cluster, host));
            cluster.admin.apply(&format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: {node}, namespace: {NAMESPACE}, \
                 labels: {{app: metallb, component: {component}}}}}, \
                 spec: {{nodeName: {node}, containers: [{{name: it, image: it}}]}}}}"
            ))?;
            let pod = format!("/api/v1/namespaces/{NAMESPACE}/pods/{node}");
            cluster.admin.set_status(&pod, &json!({ "phase": "Running", "podIP": host.v4() }))?;
            metallb.pods.push(pod);
            metallb.run(cluster, host, speakers)?;
        }
        Ok(metallb)
    }

    /// Starts only a stand-in for a speaker on `host`, without a Pod. It stops when it is dropped.
    pub fn lone_speaker(host: &Host, address: Ipv4Addr) -> Result<Self> {
        let responder = answer_arp(host.clone(), vec![address])?;
        Ok(Self { responder: Some(responder), ..Self::default() })
    }

    /// Starts the program of a host's Pod.
    pub fn run(&mut self, cluster: &Services, host: &Host, speakers: &Speakers) -> Result<()> {
        match (speakers, component(cluster, host)) {
            (Speakers::Real(directory), component) => {
                self.processes
                    .insert(host.name().to_owned(), spawn(cluster, host, directory, component)?);
            }
            (Speakers::ArpStandIn(addresses), _) if host.name() == "n1" => {
                self.responder = Some(answer_arp(host.clone(), addresses.clone())?);
            }
            (Speakers::BgpStandIn(addresses), "speaker") => {
                let routes =
                    Vec::from_iter(addresses.iter().map(|it| format!("route {it}/32 blackhole;")))
                        .concat();
                let config = format!(
                    "protocol static {{ ipv4; {routes} }}
                     protocol bgp {{ local as 65001; neighbor 10.77.1.1 as 65100; password \"s3cret\";
                        connect delay time 1; error wait time 1, 1; ipv4 {{ import none; export all; }}; }}"
                );
                self.routers.push(Router::bird(host, &config)?);
            }
            _ => {}
        }
        Ok(())
    }

    pub fn set_ready(&self, admin: &Admin) -> Result<()> {
        let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
        self.pods.iter().try_for_each(|pod| admin.set_status(pod, &status))
    }

    /// Deletes the Pods, as the garbage collector and the kubelets would.
    pub fn remove(mut self, admin: &Admin) -> Result<()> {
        const GRACE_SECONDS: u32 = 2;
        self.pods.iter().try_for_each(|pod| admin.delete_within(pod, GRACE_SECONDS))?;
        drop((self.responder, self.routers));
        self.processes.values().try_for_each(|process| process.signal(Signal::SIGTERM))?;
        let deadline = Instant::now() + Duration::from_secs(GRACE_SECONDS.into());
        for process in self.processes.values_mut() {
            process.wait(deadline.saturating_duration_since(Instant::now()))?;
        }
        drop(self.processes);
        self.pods.iter().try_for_each(|pod| admin.delete(pod))
    }

    pub fn log(&self) -> String {
        Vec::from_iter(self.processes.values().map(|it| it.output() + &it.log())).concat()
    }
}

fn version(kind: &str) -> &'static str {
    if kind == "BGPPeer" { "v1beta2" } else { "v1beta1" }
}

fn component(cluster: &Services, host: &Host) -> &'static str {
    if host.name() == cluster.server.host().name() { "controller" } else { "speaker" }
}

fn spawn(cluster: &Services, host: &Host, directory: &Path, component: &str) -> Result<Process> {
    let mut command = host.command(directory.join(component));
    command.env("KUBECONFIG", cluster.server.kubeconfig());
    command.args(["--namespace", NAMESPACE, "--pod-name", host.name(), "--port=0"]);
    if component == "speaker" {
        fs::write(host.directory().join("secretkey"), "0123456789abcdef")?;
        command.args(["--node-name", host.name(), "--ml-labels=component=speaker"]);
        command.arg(format!("--ml-bindaddr={}", host.v4()));
        command.arg("--ml-secret-key-path").arg(host.directory());
    } else {
        command.args(["--webhook-mode=disabled", "--disable-cert-rotation"]);
    }
    host.spawn(component, command).with_context(|| format!("starting MetalLB's {component}"))
}

fn answer_arp(host: Host, addresses: Vec<Ipv4Addr>) -> Result<Background<()>> {
    Background::observe("speaker".to_owned(), move |stopped| {
        host.enter_net()?;
        let socket = sys::packet_socket(if_nametoindex("eth0")?)?;
        while !stopped.load(Ordering::Relaxed) {
            listen_until(&socket, Instant::now() + Duration::from_millis(20), |seen| {
                if let FramePayload::Arp { operation: 1, sender, at, target } = seen.what
                    && addresses.contains(&target)
                    && at != host.mac()
                {
                    // An agent's fence may refuse the frame.
                    let _ = (&socket).write_all(&arp_reply(host.mac(), target, (at, sender)));
                }
            })?;
        }
        Ok(())
    })
}
