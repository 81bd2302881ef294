//! The steps that need the DaemonSet. None of them changes it.

use std::net::IpAddr;
use std::time::Duration;

use kube::api::{DeleteParams, ListParams, Preconditions};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::agents::{Agent, CONTAINER, instance_in_liveness_probe, is_enabled, setting};
use super::cluster::{Cluster, POLL_INTERVAL, name_of, named, namespace_of};
use super::pods::{Pods, STANDBY_GRACE_PERIOD, State};
use super::target::copy_fields;
use super::{Overrides, Result, Target, UninstallError, nodes};
use crate::inspect::text;

pub(super) const ALL_DAEMON_SETS: &str = "/apis/apps/v1/daemonsets";

/// The time in which a kubelet reports that a container has exited.
const STATUS_DELAY: Duration = Duration::from_secs(2);

/// A DaemonSet of agents.
pub struct DaemonSet {
    cluster: Cluster,
    object: Value,
    container: Value,
    target: Target,
}

impl DaemonSet {
    /// Reads kube-vip's DaemonSet from the cluster, using kubectl's configuration or the Pod's service account. Returns
    /// `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// The DaemonSet cannot be read, or runs another program.
    pub async fn find(namespace: &str, name: &str) -> Result<Option<Self>> {
        Self::read(&Cluster::connect().await?, namespace, name, &Overrides::default()).await
    }

    /// Reads the agents' DaemonSet, and derives from it how to clean up their nodes. `None` if it
    /// does not exist.
    ///
    /// # Errors
    ///
    /// The DaemonSet cannot be read, or runs another program.
    pub async fn read(
        cluster: &Cluster,
        namespace: &str,
        name: &str,
        overrides: &Overrides,
    ) -> Result<Option<Self>> {
        let Some(object) = cluster.get(&path(namespace), name).await? else {
            return Ok(None);
        };
        let container = agent_container(&object).ok_or(UninstallError::Foreign)?.clone();
        let mut target = Target::new(namespace, name, &object["spec"]["template"], &container);

        // The cleanup Pods need the pull secrets of the agents' service account, which only the agents' Pods show.
        let agents = Agent::list(cluster).await?;
        if let Some(agent) = agents.iter().find(|agent| agent.belongs_to(&target)) {
            copy_fields(&agent.pod["spec"], &mut target.template["spec"], &["imagePullSecrets"]);
        }

        target.apply(overrides);
        Ok(Some(Self { cluster: cluster.clone(), object, container, target }))
    }

    pub fn target(&self) -> &Target {
        &self.target
    }

    pub fn helm_release(&self) -> Option<&str> {
        self.object["metadata"]["annotations"]["meta.helm.sh/release-name"].as_str()
    }

    /// Whether these agents may hold the control plane's VIP. If so, the kubelets and this process may depend on them
    /// to reach the API server.
    pub fn may_hold_control_plane(&self) -> bool {
        let variable = "cp_enable";
        let flag = "controlplane";
        // A setting that cannot be read (`None`) may be on.
        is_enabled(&self.container, variable, flag) != Some(false)
    }

    /// Checks that the DaemonSet's image is this program, and not Go kube-vip. A manifest for Go kube-vip can run
    /// either.
    ///
    /// A liveness probe from our own manifests settles the question. Otherwise this runs `kube-vip cleanup --help` from
    /// the image in a Pod.
    ///
    /// # Errors
    ///
    /// That Pod has failed, or has not succeeded by the deadline.
    pub async fn check_image(&self, deadline: Instant) -> Result<()> {
        if instance_in_liveness_probe(&self.container).is_some() {
            return Ok(());
        }

        let node = self.node_for_image_check().await?;
        let pods = self.pods();
        // `manifest` supplies the `cleanup` command.
        let mut pod = pods.manifest(&node, &["--help"]);
        pod["spec"]["containers"][0]["image"] = self.container["image"].clone();

        let name = pods.create(&pod).await?;
        let failure = wait_for_exit(&pods, &name, deadline).await?;
        pods.delete(&name).await?;

        let Some(reason) = failure else { return Ok(()) };
        let image = text(&self.container["image"]).to_owned();
        Err(UninstallError::ForeignImage { image, reason })
    }

    /// The name of a reachable node, or an empty string if there is none. A node with one of this DaemonSet's agents
    /// is preferred, since it has pulled the image already.
    async fn node_for_image_check(&self) -> Result<String> {
        let mut agents = Agent::list(&self.cluster).await?;
        agents.retain(|agent| agent.belongs_to(&self.target));

        let nodes = self.reachable_nodes().await?;
        let with_agent = nodes.iter().find(|node| agents.iter().any(|agent| agent.node() == *node));
        Ok(with_agent.or(nodes.first()).cloned().unwrap_or_default())
    }

    /// Starts the Pods that clean up each node once the DaemonSet is deleted, by [`Self::start_standby_pods`]. Returns
    /// the number of nodes that have no such Pod running at the `deadline`.
    ///
    /// # Errors
    ///
    /// The Pods cannot be created.
    pub async fn clean_nodes(&self, deadline: Instant) -> Result<u64> {
        Ok(self.start_standby_pods(deadline).await?.len() as u64)
    }

    /// Starts a standby Pod on each node. The Pod waits until the DaemonSet is deleted, and then cleans up the node.
    /// That works even if the API server's VIP vanishes with the DaemonSet. Nodes where another agent uses the same
    /// state are skipped.
    ///
    /// Returns the nodes that are unreachable, or whose Pod is not running at the deadline.
    ///
    /// # Errors
    ///
    /// The Pods cannot be created.
    pub async fn start_standby_pods(&self, deadline: Instant) -> Result<Vec<String>> {
        let pods = self.pods();
        let mut sharing_agents = Agent::list(&self.cluster).await?;
        sharing_agents.retain(|agent| agent.shares_instance_with(&self.target));

        // Each started Pod's node and name.
        let mut started = Vec::new();
        let mut nodes_without_pod = Vec::new();
        for node in nodes::list(&self.cluster, &self.target).await? {
            let name = name_of(&node).to_owned();
            if !nodes::is_reachable(&node) {
                nodes_without_pod.push(name);
            } else if sharing_agents.iter().all(|agent| agent.node() != name) {
                let pod = pods.create(&self.standby_pod(&name)).await?;
                started.push((name, pod));
            }
        }

        wait_while_pending(&pods, &started, deadline).await?;

        // A Pod whose image does not know `--standby` also runs for a moment. Give it time to be reported as failed.
        sleep(STATUS_DELAY).await;
        let states = pods.states().await?;
        for (node, pod) in started {
            if !matches!(states.get(&pod), Some(State::Running)) {
                nodes_without_pod.push(node);
            }
        }
        Ok(nodes_without_pod)
    }

    /// Deletes the DaemonSet, and waits until it is gone or the deadline has passed. Its Pods stop
    /// afterwards.
    ///
    /// # Errors
    ///
    /// The DaemonSet cannot be deleted.
    pub async fn delete(self, deadline: Instant) -> Result<()> {
        // A foreground deletion would wait for the Pods of dead nodes, and could then hit a
        // reinstalled DaemonSet.
        let uid = self.object["metadata"]["uid"].as_str().map(str::to_owned);
        let options =
            DeleteParams::background().preconditions(Preconditions { uid, resource_version: None });
        self.cluster.delete(&path(&self.target.namespace), &self.target.name, &options).await?;

        while Instant::now() < deadline && self.exists().await.unwrap_or(false) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until someone else deletes the DaemonSet.
    ///
    /// # Errors
    ///
    /// That has not happened by the deadline.
    pub async fn wait_for_deletion(&self, deadline: Instant) -> Result<()> {
        while is_installed(&self.cluster, &self.target).await? {
            if Instant::now() >= deadline {
                return Err(UninstallError::Installed);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Lists each DaemonSet that runs this program as `NAME -n NAMESPACE`, the arguments that
    /// `uninstall` takes.
    ///
    /// # Errors
    ///
    /// The request fails.
    pub async fn installed(cluster: &Cluster) -> Result<Vec<String>> {
        let mut installed = Vec::new();
        for object in cluster.list(ALL_DAEMON_SETS, ListParams::default()).await? {
            let has_our_liveness_probe =
                agent_container(&object).and_then(instance_in_liveness_probe).is_some();
            if has_our_liveness_probe {
                installed.push(format!("{} -n {}", name_of(&object), namespace_of(&object)));
            }
        }
        Ok(installed)
    }

    /// Whether this very DaemonSet still exists, as opposed to a new one of the same name.
    async fn exists(&self) -> Result<bool> {
        let current = self.cluster.get(&path(&self.target.namespace), &self.target.name).await?;
        let uid = &self.object["metadata"]["uid"];
        Ok(current.is_some_and(|current| current["metadata"]["uid"] == *uid))
    }

    fn pods(&self) -> Pods<'_> {
        Pods { cluster: &self.cluster, target: &self.target, owner: &self.object }
    }

    async fn reachable_nodes(&self) -> Result<Vec<String>> {
        let mut nodes = nodes::list(&self.cluster, &self.target).await?;
        nodes.retain(nodes::is_reachable);
        Ok(nodes.iter().map(|node| name_of(node).to_owned()).collect())
    }

    /// The manifest of a Pod that waits on `node`, and cleans it up once the DaemonSet is deleted.
    fn standby_pod(&self, node: &str) -> Value {
        let endpoint = self.control_plane_endpoint();
        let mut flags = vec!["--standby"];
        if let Some(endpoint) = &endpoint {
            flags.extend(["--api-server", endpoint]);
        }

        let mut pod = self.pods().manifest(node, &flags);
        pod["spec"]["terminationGracePeriodSeconds"] = json!(STANDBY_GRACE_PERIOD.as_secs());
        pod
    }

    /// The control plane's first VIP and port as `HOST:PORT`, from the agents' settings; `None` if
    /// they have no VIP.
    fn control_plane_endpoint(&self) -> Option<String> {
        // `setting` takes the name of an environment variable, and that of the equivalent flag.
        let addresses = setting(&self.container, "address", "address")
            .or_else(|| setting(&self.container, "vip_address", "vip"))?;
        let host = addresses.split(',').next()?.trim();
        let port = setting(&self.container, "port", "port").unwrap_or("6443");

        match host.parse() {
            Ok(IpAddr::V6(address)) => Some(format!("[{address}]:{port}")),
            _ => Some(format!("{host}:{port}")),
        }
    }
}

/// Waits until the Pod `name` has exited, or the deadline has passed. Returns `None` if it has succeeded, and otherwise
/// the reason why not.
async fn wait_for_exit(pods: &Pods<'_>, name: &str, deadline: Instant) -> Result<Option<String>> {
    loop {
        sleep(POLL_INTERVAL).await;
        let state = pods.states().await?.remove(name);
        let has_time_left = Instant::now() < deadline;

        match state {
            Some(State::Succeeded) => return Ok(None),
            Some(State::Failed { reason, .. }) => return Ok(Some(reason)),
            _ if has_time_left => {}
            Some(State::Pending { reason }) => return Ok(Some(reason)),
            Some(State::Running) | None => return Ok(Some("timeout".to_owned())),
        }
    }
}

/// Waits until none of the `started` Pods is pending, or the deadline has passed. Each entry has a node's name and that
/// of its Pod.
async fn wait_while_pending(
    pods: &Pods<'_>,
    started: &[(String, String)],
    deadline: Instant,
) -> Result<()> {
    while Instant::now() < deadline {
        let states = pods.states().await?;
        let has_pending_pod =
            started.iter().any(|(_, pod)| matches!(states.get(pod), Some(State::Pending { .. })));
        if !has_pending_pod {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(super) fn agent_container(daemon_set: &Value) -> Option<&Value> {
    named(&daemon_set["spec"]["template"]["spec"]["containers"], CONTAINER)
}

/// Whether a DaemonSet with the target's name may start agents.
pub(super) async fn is_installed(cluster: &Cluster, target: &Target) -> Result<bool> {
    let current = cluster.get(&path(&target.namespace), &target.name).await?;
    Ok(current.is_some_and(|current| current["metadata"]["deletionTimestamp"].is_null()))
}

fn path(namespace: &str) -> String {
    format!("/apis/apps/v1/namespaces/{namespace}/daemonsets")
}
