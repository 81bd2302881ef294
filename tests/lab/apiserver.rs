//! Runs a real kube-apiserver on a lab host, with helpers for common admin requests.

use std::fs;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Namespace, Node, Secret, ServiceAccount};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use kube_vip_kubernetes::client::{Access, ClientOptions};
use kube_vip_kubernetes::lease::{self, Timing};
use kube_vip_kubernetes::nodes::CONTROL_PLANE;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::brief::is_brief;
use crate::credentials::{Credentials, User};
use crate::etcd::Etcd;
use crate::host::Host;
use crate::net::NetRuntime;
use crate::process::Process;
use crate::wait::eventually;

/// The startup timeout, allowing for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const PORT: u16 = 6443;

/// The audit policy and log, in the credentials directory.
const POLICY: &str = "audit.yaml";
const AUDIT: &str = "audit.log";

/// While this file exists there, anonymous requests get 401.
const NO_ANONYMOUS: &str = "no-anonymous";

/// If this file exists there, it names the program that runs instead of `kube-apiserver`.
const PROGRAM: &str = "program";

const AUDIT_POLICY: &str = "\
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: Metadata, userGroups: ['system:serviceaccounts:kube-system']}
- {level: None}
";

/// The API groups enabled in a brief run. Each group slows down startup.
const GROUPS: [&str; 13] = [
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
    "apps",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "batch",
    "coordination.k8s.io",
    "discovery.k8s.io",
    "events.k8s.io",
    "networking.k8s.io",
    "rbac.authorization.k8s.io",
    "scheduling.k8s.io",
];

/// Admission plugins that would wait for other groups.
const PLUGINS: &str = "DefaultStorageClass,PersistentVolumeClaimResize,RuntimeClass";

/// The namespace of the agents' Leases and service account.
const NAMESPACE: &str = "kube-system";

/// An API server; killed when dropped.
#[derive(Debug)]
pub struct ApiServer {
    host: Host,
    credentials: Arc<Credentials>,
    kubeconfig: PathBuf,
    address: IpAddr,
    etcd: String,
    runtime: NetRuntime,
    server: Process,
    pub(crate) own_etcd: Option<Etcd>,
}

impl ApiServer {
    /// Starts a server with its own etcd and waits until it is ready.
    pub fn start(host: &Host) -> Result<Self> {
        let credentials = Credentials::new(&host.directory().join("kubernetes"), &[host])?;
        Self::start_with(host, host.v4().into(), &Arc::new(credentials))
    }

    /// Like `start`, with an audit log of requests by `kube-system` service accounts.
    pub fn start_audited(host: &Host) -> Result<Self> {
        let credentials = Credentials::new(&host.directory().join("kubernetes"), &[host])?;
        fs::write(credentials.file(POLICY), AUDIT_POLICY).context("writing the audit policy")?;
        Self::start_with(host, host.v4().into(), &Arc::new(credentials))
    }

    /// Like `start`, with the [`kubernetes_program`] of another release.
    pub fn start_program(host: &Host, program: &str) -> Result<Self> {
        let credentials = Credentials::new(&host.directory().join("kubernetes"), &[host])?;
        fs::write(credentials.file(PROGRAM), program).context("writing the program's name")?;
        Self::start_with(host, host.v4().into(), &Arc::new(credentials))
    }

    /// The audit log so far, with one entry per response.
    pub fn audited(&self) -> Result<Vec<Value>> {
        let log = fs::read_to_string(self.credentials.file(AUDIT)).context("the audit log")?;
        // The last line may be incomplete.
        let lines = log.rsplit_once('\n').map(|(whole, _)| whole).unwrap_or_default().lines();
        lines.map(|line| serde_json::from_str(line).context("the audit log")).collect()
    }

    /// Like `start`, with a given address and existing credentials.
    pub fn start_with(
        host: &Host,
        address: IpAddr,
        credentials: &Arc<Credentials>,
    ) -> Result<Self> {
        let etcd = Etcd::start(host)?;
        let mut started = Self::launch(host, address, credentials, "http://127.0.0.1:2379")?;
        started.own_etcd = Some(etcd);
        started.wait_ready().context(crate::build::SETUP_FAILED)?;
        Ok(started)
    }

    /// Starts a server on a shared etcd without waiting for it.
    pub(crate) fn launch(
        host: &Host,
        address: IpAddr,
        credentials: &Arc<Credentials>,
        etcd: &str,
    ) -> Result<Self> {
        let name = format!("{}.conf", host.name());
        Ok(Self {
            host: host.clone(),
            credentials: Arc::clone(credentials),
            kubeconfig: credentials.kubeconfig(&name, (address, PORT).into(), &User::Admin)?,
            address,
            etcd: etcd.to_owned(),
            runtime: NetRuntime::start(Some(host))?,
            server: run(host, address, credentials, etcd)?,
            own_etcd: None,
        })
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    /// An admin kubeconfig that works from any host.
    pub fn kubeconfig(&self) -> PathBuf {
        self.kubeconfig.clone()
    }

    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.host.v4().into(), PORT)
    }

    /// The kube-apiserver process, without etcd.
    pub fn process(&mut self) -> &mut Process {
        &mut self.server
    }

    pub fn restart(&mut self) -> Result<()> {
        self.relaunch()?;
        self.wait_ready()
    }

    /// Restarts the server as k3s, RKE2, k0s and Talos run it.
    pub fn refuse_anonymous_requests(&mut self) -> Result<()> {
        fs::write(self.credentials.file(NO_ANONYMOUS), "")?;
        self.restart()
    }

    /// Restarts the server without waiting for it.
    pub(crate) fn relaunch(&mut self) -> Result<()> {
        self.server.kill()?;
        self.server = run(&self.host, self.address, &self.credentials, &self.etcd)?;
        Ok(())
    }

    pub fn create_namespace(&self, name: &str) -> Result<()> {
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(name.to_owned());
        self.ask("making a namespace", async move |client| {
            Api::all(client).create(&PostParams::default(), &namespace).await.map(drop)
        })
    }

    /// Registers a control plane Node, as a kubelet does.
    pub fn register(&self, node: &Host, ready: bool) -> Result<()> {
        self.register_at(node, &[node.v4().into(), node.v6().into()], ready)
    }

    pub fn register_at(&self, node: &Host, addresses: &[IpAddr], ready: bool) -> Result<()> {
        let addresses = addresses.iter().map(|it| json!({ "type": "InternalIP", "address": it }));
        let object = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": { "name": node.name(), "labels": { CONTROL_PLANE: "" } },
            "spec": { "podCIDRs": node.pod_ranges(), "podCIDR": node.pod_ranges()[0] },
            "status": {
                "addresses": addresses.collect::<Vec<_>>(),
                "conditions": [condition(ready)],
            },
        });
        let node: Node = serde_json::from_value(object)?;
        self.ask("making a node", async move |client| {
            Api::all(client).create(&PostParams::default(), &node).await.map(drop)
        })
    }

    /// Sets a Node's `Ready` condition.
    pub fn set_ready(&self, node: &str, ready: bool) -> Result<()> {
        let node = node.to_owned();
        let status = Patch::Merge(json!({ "status": { "conditions": [condition(ready)] } }));
        self.ask("changing a node", async move |client| {
            let nodes: Api<Node> = Api::all(client);
            nodes.patch_status(&node, &PatchParams::default(), &status).await.map(drop)
        })
    }

    /// Deletes a Node.
    pub fn forget(&self, node: &Host) -> Result<()> {
        let name = node.name().to_owned();
        self.ask("deleting a node", async move |client| {
            let nodes: Api<Node> = Api::all(client);
            nodes.delete(&name, &DeleteParams::default()).await.map(drop)
        })
    }

    /// The holder of a Lease in `kube-system`, or `None` if it is free.
    pub fn holder(&self, lease: &str) -> Result<Option<String>> {
        let lease = lease.to_owned();
        let lease = self.ask("asking for a Lease", async move |client| {
            Api::<Lease>::namespaced(client, NAMESPACE).get(&lease).await
        })?;
        let holder = lease.spec.and_then(|spec| spec.holder_identity);
        Ok(holder.filter(|holder| !holder.is_empty()))
    }

    /// Creates a token for the `kube-vip` service account, bound to a new Secret named `secret`.
    pub fn token(&self, secret: &str) -> Result<String> {
        let mut bound = Secret::default();
        bound.metadata.name = Some(secret.to_owned());
        let given = self.ask("making a token", async move |client| {
            let secrets = Api::namespaced(client.clone(), NAMESPACE);
            let made: Secret = secrets.create(&PostParams::default(), &bound).await?;
            let mut wanted = TokenRequest::default();
            wanted.spec.bound_object_ref = Some(BoundObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Secret".to_owned()),
                name: made.metadata.name,
                uid: made.metadata.uid,
            });
            let accounts: Api<ServiceAccount> = Api::namespaced(client, NAMESPACE);
            accounts.create_token_request("kube-vip", &PostParams::default(), &wanted).await
        })?;
        Ok(given.status.context("a token request without a token")?.token)
    }

    /// Revokes the token bound to this Secret. API servers cache valid tokens for ten seconds.
    pub fn revoke(&self, secret: &str) -> Result<()> {
        let secret = secret.to_owned();
        self.ask("ending a token", async move |client| {
            let secrets: Api<Secret> = Api::namespaced(client, NAMESPACE);
            secrets.delete(&secret, &DeleteParams::default()).await.map(drop)
        })
    }

    /// Checks that the server answers a version request sent by `from` to `address`.
    pub fn answers(&self, from: &Host, address: IpAddr) -> Result<()> {
        let path = self.kubeconfig();
        NetRuntime::start(Some(from))?.run(async move {
            let access = access(&path);
            let mut config = access.look().await?;
            config.cluster_url = format!("https://{}", SocketAddr::new(address, PORT)).parse()?;
            let client = lease::client(&access, config, &Timing::default())?;
            let answer = timeout(REQUEST_TIMEOUT, client.apiserver_version()).await;
            answer.with_context(|| format!("no answer at {address}"))??;
            Ok(())
        })
    }

    /// Waits until the `kube-system` namespace exists.
    pub(crate) fn wait_ready(&mut self) -> Result<()> {
        eventually(TIMEOUT, "the API server is ready", || {
            self.server.expect_running()?;
            self.ask("asking for the first namespaces", async move |client| {
                let namespaces = Api::<Namespace>::all(client);
                namespaces.get(NAMESPACE).await?;
                namespaces.get("default").await.map(drop)
            })
        })?;
        self.server.prefer();
        if let Some(etcd) = &mut self.own_etcd {
            etcd.process().prefer();
        }
        Ok(())
    }

    /// Sends one request as admin.
    fn ask<T, F>(
        &self,
        what: &'static str,
        question: impl FnOnce(Client) -> F + Send + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = kube::Result<T>> + Send,
    {
        let path = self.kubeconfig();
        self.runtime.run(async move {
            let client = client(&path, &Timing::default()).await?;
            timeout(REQUEST_TIMEOUT, question(client)).await.context(what)?.context(what)
        })
    }
}

fn condition(ready: bool) -> Value {
    json!({ "type": "Ready", "status": if ready { "True" } else { "False" } })
}

/// A client for the tasks of one host.
pub(crate) async fn client(kubeconfig: &Path, timing: &Timing) -> Result<Client> {
    let access = access(kubeconfig);
    Ok(lease::client(&access, access.look().await?, timing)?)
}

pub(crate) fn access(kubeconfig: &Path) -> Access {
    Access::new(ClientOptions {
        kubeconfig: Some(kubeconfig.to_owned()),
        ..ClientOptions::default()
    })
}

/// The path of a Kubernetes binary. `KUBE_VIP_KUBERNETES` overrides the directory.
pub fn kubernetes_program(name: &str) -> Result<PathBuf> {
    let usual = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/kubernetes"));
    let named = std::env::var_os("KUBE_VIP_KUBERNETES").filter(|path| !path.is_empty());
    let path = named.map_or_else(|| usual.to_owned(), PathBuf::from).join(name);
    path.canonicalize()
        .with_context(|| format!("there is no {}; `cargo xtask setup` compiles it", path.display()))
}

pub(crate) fn kubernetes_command(host: &Host, name: &str) -> Result<Command> {
    let mut command = host.command(kubernetes_program(name)?);
    if is_brief() {
        // Trade memory for CPU time: fewer garbage collections and no spinning threads.
        command.envs([("GOGC", "600"), ("GOMEMLIMIT", "700MiB"), ("GOMAXPROCS", "1")]);
    }
    Ok(command)
}

fn run(host: &Host, address: IpAddr, credentials: &Credentials, etcd: &str) -> Result<Process> {
    let file = |name: &str| credentials.file(name).display().to_string();
    let name = host.name();
    let services = ["10.96.0.0/16", "fd00:10:96::/112"];
    // The first range must match the server's address family.
    let [first, second] = if address.is_ipv4() { services } else { [services[1], services[0]] };

    let program = fs::read_to_string(credentials.file(PROGRAM));
    let mut server = kubernetes_command(host, program.as_deref().unwrap_or("kube-apiserver"))?;
    server.args([
        format!("--etcd-servers={etcd}"),
        // As kubeadm does: this host's own processes reach it at 127.0.0.1.
        "--bind-address=::".to_owned(),
        format!("--advertise-address={address}"),
        format!("--secure-port={PORT}"),
        "--endpoint-reconciler-type=none".to_owned(),
        format!("--cert-dir={}", file("made")),
        format!("--tls-cert-file={}", file(&format!("{name}.crt"))),
        format!("--tls-private-key-file={}", file(&format!("{name}.key"))),
        format!("--client-ca-file={}", file("ca.crt")),
        "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
        format!("--service-account-key-file={}", file("accounts.pub")),
        format!("--service-account-signing-key-file={}", file("accounts.key")),
        "--allow-privileged=true".to_owned(),
        format!("--service-cluster-ip-range={first},{second}"),
    ]);
    if is_brief() {
        let groups = GROUPS.map(|group| format!("{group}/v1=true")).join(",");
        server.arg(format!("--runtime-config=api/all=false,api/v1=true,{groups}"));
        server.arg(format!("--disable-admission-plugins={PLUGINS}"));
        server.args(["--authorization-mode=RBAC", "--enable-priority-and-fairness=false"]);
    } else {
        server.arg("--authorization-mode=Node,RBAC");
    }
    if credentials.file(NO_ANONYMOUS).exists() {
        server.arg("--anonymous-auth=false");
    }
    if credentials.file(POLICY).exists() {
        server.arg(format!("--audit-policy-file={}", file(POLICY)));
        server.arg(format!("--audit-log-path={}", file(AUDIT)));
    }
    host.spawn("kube-apiserver", server)
}
