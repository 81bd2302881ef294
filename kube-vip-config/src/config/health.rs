//! Health checks of backends.

use std::path::PathBuf;
use std::time::Duration;

/// How backends are looked at.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HealthCheck {
    /// What is asked.
    pub probe: Probe,
    /// Where, if not at the backend's own port.
    pub port: Option<u16>,
    /// From one probe to the next.
    pub period: Duration,
    /// What takes longer has failed.
    pub timeout: Duration,
    /// After so many failures in a row a backend is down.
    pub fall: u32,
    /// After so many successes in a row it is up again.
    pub rise: u32,
    /// The connection of a look stays until the next one, so that a server's end is noticed at once, and a
    /// refusal counts as much as [`Self::fall`] failures. No file can ask for this: a server may have room
    /// for few connections.
    pub held: bool,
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
    };
}

/// What is asked of a backend.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Probe {
    /// To take a connection.
    Tcp,
    /// To answer a GET.
    Http(HttpProbe),
}

/// A GET and the answer that is good.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HttpProbe {
    /// Path and query.
    pub path: String,
    /// The Host header, and the name a certificate must be for; else the address.
    pub host: Option<String>,
    /// First and last status that is good.
    pub status: (u16, u16),
    /// HTTPS, and who is believed.
    pub tls: Option<Trust>,
}

/// Which server certificates are believed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Trust {
    /// All: that somebody speaks TLS is enough.
    Anybody,
    /// Those that lead to a certificate in this PEM file.
    CaFile(PathBuf),
}
