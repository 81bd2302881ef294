//! What hosts say to each other besides: messages of whoever runs a host, which this crate only
//! carries. They have connections of their own, and are as encrypted and authenticated as the rest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::NodeId;
use crate::transport::{Answering, CallError, Client, Lane};

/// Takes what other hosts say.
pub trait Receiver: Send + Sync + 'static {
    /// The answer to a message from the host of that name; nothing where it is better left to run
    /// into its timeout.
    fn receive(&self, from: &str, body: Vec<u8>) -> Answering;
}

/// Carries messages to the other hosts.
#[derive(Clone)]
pub struct Post(Arc<dyn Directory>);

/// Who the other hosts are, and the ways there.
pub(crate) trait Directory: Send + Sync + 'static {
    fn hosts(&self) -> BTreeMap<NodeId, String>;

    fn client(&self, host: NodeId) -> Option<Arc<Client>>;
}

impl Post {
    pub(crate) fn new(directory: impl Directory) -> Self {
        Self(Arc::new(directory))
    }

    /// The other hosts, by number: those of one name are the same host, with another state directory
    /// or another key.
    pub fn hosts(&self) -> BTreeMap<NodeId, String> {
        self.0.hosts()
    }

    /// Sends a message of at most [`MAX_ASIDE`](crate::transport::MAX_ASIDE) bytes and waits for its
    /// answer.
    ///
    /// # Errors
    ///
    /// There was none. The host may have acted on the message all the same.
    pub async fn send(
        &self,
        to: NodeId,
        body: Vec<u8>,
        within: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let client = self.0.client(to).ok_or(CallError::Broken)?;
        client.call(Lane::Aside, body, within).await
    }
}
