//! Opaque application messages between hosts. They use dedicated connections, with the same encryption and
//! authentication as quorum traffic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::NodeId;
use crate::transport::{CallError, Client, Lane, ResponseFuture};

/// Handles application messages from peers.
pub trait Receiver: Send + Sync + 'static {
    /// Returns the response to a message from the host `from`, or `None` to let the sender time out.
    fn receive(&self, from: &str, body: Vec<u8>) -> ResponseFuture;
}

/// Sends application messages to peers.
#[derive(Clone)]
pub struct Messenger(Arc<dyn Directory>);

/// Lists the peers and provides their clients.
pub(crate) trait Directory: Send + Sync + 'static {
    fn hosts(&self) -> BTreeMap<NodeId, String>;

    fn client(&self, host: NodeId) -> Option<Arc<Client>>;
}

impl Messenger {
    pub(crate) fn new(directory: impl Directory) -> Self {
        Self(Arc::new(directory))
    }

    /// Peer names by node ID. A host gets a new ID when its state directory or key changes.
    pub fn hosts(&self) -> BTreeMap<NodeId, String> {
        self.0.hosts()
    }

    /// Sends a message of at most [`MAX_APP_MESSAGE`](crate::transport::MAX_APP_MESSAGE) bytes and waits for its
    /// answer.
    ///
    /// # Errors
    ///
    /// No response arrived. The peer may still have processed the message.
    pub async fn send(
        &self,
        to: NodeId,
        body: Vec<u8>,
        within: Duration,
    ) -> Result<Vec<u8>, CallError> {
        // An unknown host has no client, which is reported like a broken connection.
        let client = self.0.client(to).ok_or(CallError::Broken)?;
        let app_message_connection = Lane::Aside;
        client.call(app_message_connection, body, within).await
    }
}
