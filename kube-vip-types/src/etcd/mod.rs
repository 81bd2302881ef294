//! How to reach etcd.

#[cfg(feature = "etcd-client")]
mod client;

use std::path::PathBuf;

#[cfg(feature = "etcd-client")]
pub use self::client::SetupError;

/// The etcd endpoints and TLS credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    pub urls: Vec<String>,
    /// The CA certificate file; `None` uses the system's trust store.
    pub authority: Option<PathBuf>,
    /// The client certificate file.
    pub certificate: Option<PathBuf>,
    /// The client key file.
    pub key: Option<PathBuf>,
}
