//! How a source tells of a changed configuration.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::config::{Config, ConfigError, LoadBalancer, ServicePorts, TransportAddr};

/// A configuration, and those that follow it.
pub struct Source {
    /// Its name in messages.
    pub name: String,
    /// The configuration to begin with.
    pub config: Config,
    /// The ports of Services to begin with.
    pub ports: ServicePorts,
    /// The changes of both.
    pub changes: mpsc::Receiver<Result<Change, ConfigError>>,
}

/// What has become of what an agent goes by.
#[derive(Debug)]
pub enum Change {
    /// There is another configuration, and these are all ports of Services.
    All(Box<Config>, ServicePorts),
    /// Others serve these ports of Services. Nothing else is different.
    Ports(Vec<(TransportAddr, Arc<LoadBalancer>)>),
}
