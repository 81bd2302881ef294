//! Connects the configured peers for flow replication, since VRRP itself carries no state.

use anyhow::Context as _;
use kube_vip_quorum::mesh::Mesh;
use tokio::sync::watch;

use crate::config::{Config, SecretSource};
use crate::drivers::dataplane::ReplicationMaps;
use crate::drivers::peers::Peers;
use crate::election::secret::{self, SecretWatcher};

pub(super) struct Replication {
    mesh: Mesh,
    secret: SecretWatcher,
}

impl Replication {
    /// Starts flow replication between the VRRP hosts, authenticated with the secret from `source`. It listens on
    /// `localPeer`, and connects to the configured peers.
    pub(super) async fn start(
        config: &Config,
        source: &SecretSource,
        maps: ReplicationMaps,
    ) -> anyhow::Result<(Self, Peers)> {
        let credentials = secret::load_credentials(source)?;
        let secret = SecretWatcher::new(source, &credentials);

        let local = &config.local_peer;
        let addresses = local.socket_addresses();
        // With VRRP, a secret turns replication on, and that needs an address to listen on.
        let address = *addresses.first().context("a secret needs `localPeer` and `remotePeers`")?;

        // The replication task sends through the mesh of connections, and the mesh delivers to that task. So the task
        // starts without a messenger, and gets one once the mesh listens.
        let messenger = watch::Sender::new(None);
        let replication_task = Peers::start(messenger.subscribe(), maps);
        let mesh = Mesh::listen_with(credentials, &local.id, address, replication_task.receiver())
            .await
            .with_context(|| format!("failed to listen on {address} (localPeer)"))?;
        let mesh_messenger = mesh.post();
        messenger.send_replace(Some(mesh_messenger));

        let mut replication = Self { mesh, secret };
        // Set the peers. There is no previous configuration, so the current one stands in for it.
        replication.configure(config, config);
        Ok((replication, replication_task))
    }

    /// Applies a changed secret, and sets the peers to which flows are replicated.
    pub(super) fn configure(&mut self, before: &Config, config: &Config) {
        if let Some(source) = config.election.secret()
            && before.election.secret() != Some(source)
        {
            self.secret.set_source(source);
        }

        let addresses_by_name =
            config.remote_peers.iter().map(|peer| (peer.id.clone(), peer.socket_addresses()));
        // Replace the mesh's list of peers.
        self.mesh.know_by_name(addresses_by_name);
    }

    /// A warning for `kube-vip status` if other users can read the secret file.
    pub(super) fn notice(&self) -> Option<String> {
        self.secret.exposure_warning()
    }
}
