//! Health checks of backends.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::{CheckOptions, Test};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HealthCheck {
    pub probe: Probe,
    /// The port to probe; defaults to the backend's port.
    pub port: Option<u16>,
    /// Interval between probes.
    pub period: Duration,
    pub timeout: Duration,
    /// Consecutive failures that mark a backend down.
    pub fall: u32,
    /// Consecutive successes that mark a backend up.
    pub rise: u32,
    /// Keep each probe's connection open until the next, to detect a server exit at once. A refused connection then
    /// counts as [`Self::fall`] failures. Not available in the file, because a server may allow few connections.
    pub held: bool,
    pub options: Option<Arc<CheckOptions>>,
}

impl HealthCheck {
    /// The default: a connection to the backend's own port.
    pub const TCP: Self = Self {
        probe: Probe::Tcp,
        port: None,
        period: Duration::from_secs(2),
        timeout: Duration::from_secs(1),
        fall: 3,
        rise: 2,
        held: false,
        options: None,
    };

    pub fn test(&self) -> Option<&Test> {
        self.options.as_ref()?.test.as_ref()
    }

    /// The TLS server name, without any port: the Host header of an HTTP probe, or the `server_name` option of a TCP
    /// probe. `None` if that is not configured.
    pub fn server_name(&self) -> Option<&str> {
        let host = match &self.probe {
            Probe::Http(http) => http.host.as_deref()?,
            Probe::Tcp => self.options.as_ref()?.server_name.as_deref()?,
        };
        Some(host.rsplit_once(':').map_or(host, |(name, _port)| name))
    }

    /// How the server is verified, if the check uses TLS.
    pub fn trust(&self) -> Option<&Trust> {
        match &self.probe {
            Probe::Http(http) => http.tls.as_ref(),
            Probe::Tcp => self.options.as_ref()?.tls.as_ref(),
        }
    }
}

/// The type of health check.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Probe {
    /// Open a TCP connection.
    Tcp,
    /// Send an HTTP GET.
    Http(HttpProbe),
}

/// An HTTP GET health check and its expected status.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HttpProbe {
    /// Path and query.
    pub path: String,
    /// The Host header and TLS server name; defaults to the address.
    pub host: Option<String>,
    /// Inclusive range of healthy status codes.
    pub status: (u16, u16),
    /// Certificate verification for HTTPS; `None` for plain HTTP.
    pub tls: Option<Trust>,
}

/// How server certificates are verified.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Trust {
    /// Skip verification.
    Anybody,
    /// Verify against the CAs in this PEM file.
    CaFile(PathBuf),
}
