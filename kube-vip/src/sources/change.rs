//! The interface through which a source delivers configuration updates.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::config::{Config, ConfigError, LoadBalancer, ServicePorts, TransportAddr};

/// An initial configuration and a stream of updates.
pub(crate) struct Source {
    /// The source's name in messages.
    pub name: String,
    pub config: Config,
    /// The initial Service ports.
    pub ports: ServicePorts,
    pub changes: mpsc::Receiver<Result<Change, ConfigError>>,
}

/// A configuration update.
#[derive(Debug)]
pub(crate) enum Change {
    /// Replaces the configuration and all Service ports.
    All(Box<Config>, ServicePorts),
    /// Only the backends of these Service ports have changed.
    Ports(Vec<(TransportAddr, Arc<LoadBalancer>)>),
}
