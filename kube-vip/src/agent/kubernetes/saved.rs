//! Keeps the last known cluster state in the run directory.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use kube_vip_kubernetes::client::{Access, ClientOptions, connect, own_namespace};
use kube_vip_kubernetes::saved::{SavedState, Storage};
use sha2::{Digest as _, Sha256};
use tracing::{info, warn};

use crate::agent::shutdown::ShutdownMode;
use crate::instance;
use crate::linux::{StateFile, run_dir, state_file};
use crate::settings::Manager;

/// A certificate in DER encoding.
type Certificate = Vec<u8>;

/// Returns the API handle `server`, set up to save the objects that it watches in the run directory, and to restore
/// them after a restart. If that directory would not outlive the container, returns `server` unchanged.
pub(in crate::agent) async fn enable(server: Access, manager: &Manager) -> Access {
    let dir = run_dir();
    if run_dir::lacks_volume() {
        info!(
            "not saving the cluster state: {} is not a volume; mount it from the host to let \
             the agent restart during an API outage",
            dir.display()
        );
        return server;
    }

    let instance = instance::file_name(&manager.instance);
    // The files are labelled with a hash of the cluster and the settings, and are restored only if it matches.
    let scope = scope_digest(manager).await;
    server.with_storage(Files { dir, instance, scope })
}

/// At shutdown, saves the last changes of the cached cluster state if the data plane stays for the next agent.
/// Otherwise removes all state files of the instance.
pub(in crate::agent) async fn close(state: &SavedState, instance: &str, mode: ShutdownMode) {
    let keeps_data_plane = matches!(mode, ShutdownMode::Keep);
    state.close(keeps_data_plane).await;
    if keeps_data_plane {
        return;
    }

    for (path, result) in state_file::remove_all(&run_dir(), instance) {
        if let Err(error) = result {
            warn!("failed to remove {}: {error}; run `kube-vip cleanup`", path.display());
        }
    }
}

/// A hash of the cluster's identity and of the settings that select what is watched. It labels the saved cluster state,
/// so that state is not restored for another cluster or other settings.
async fn scope_digest(manager: &Manager) -> String {
    let cluster = cluster_identity(manager).await;

    let plane = manager.control_plane.as_ref();
    let services = manager.services.as_ref();
    let leases = [plane.map(|plane| &plane.lease), services.map(|services| &services.lease)];
    let lease_namespaces =
        leases.map(|optional| optional.map(|lease| (&lease.namespace, &lease.fallback_namespace)));
    let service_namespace = services.map(|services| [&services.namespace]);
    let balances_control_plane = plane.map(|plane| plane.balancer.is_some());
    let announces_routes = manager.mode.is_routed() || manager.bgp.is_some();
    let bgp_secret = manager.bgp.as_ref().map(|bgp| &bgp.secret);

    // The exact form of the hashed text matters: any change keeps an upgraded agent from restoring the saved state.
    let settings = serde_json::json!([
        cluster,
        manager.node,
        own_namespace(),
        service_namespace,
        balances_control_plane,
        lease_namespaces,
        announces_routes,
        bgp_secret,
        manager.wireguard_namespace,
    ]);

    // MetalLB's namespace is appended as plain text, so that it leaves the hash unchanged if it is unset.
    let metallb = services.and_then(|services| services.metallb.as_deref()).unwrap_or_default();
    hex::encode(Sha256::digest(format!("{settings}{metallb}")))
}

/// The API server's URL and root certificates, which identify the cluster. `None` if no client configuration is found.
async fn cluster_identity(manager: &Manager) -> Option<(String, Option<Vec<Certificate>>)> {
    // The control plane's options are left out, so that finding the API server needs no DNS, which may be down too.
    let options = ClientOptions {
        kubeconfig: Some(manager.kubernetes.config.clone()),
        address: manager.kubernetes.address.clone(),
        ..ClientOptions::default()
    };
    let config = connect(&options).await.ok()?;
    Some((config.cluster_url.to_string(), config.root_cert))
}

struct Files {
    dir: PathBuf,
    instance: String,
    scope: String,
}

impl Files {
    fn file(&self, part: &str) -> StateFile {
        StateFile::new(&self.dir, &self.instance, part, &self.scope)
    }
}

impl Storage for Files {
    fn exists(&self, part: &str) -> bool {
        self.file(part).path().exists()
    }

    fn read(&self, part: &str) -> Result<(Vec<u8>, Duration), String> {
        let file = self.file(part);
        file.read_bytes().map_err(|error| format!("{}: {error}", file.path().display()))
    }

    fn write(
        &self,
        part: &str,
        content: &dyn Fn(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), String> {
        let file = self.file(part);
        file.write_with(content).map_err(|error| format!("{}: {error}", file.path().display()))
    }
}
