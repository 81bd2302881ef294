//! Virtual IPs that FRR, BIRD and GoBGP learn by BGP.

mod control_plane;
mod documented;
mod routers;
mod services;
mod updates;

use std::net::Ipv6Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use lab::{Agent, BY_BGP, Host, Launch, Web, eventually, managing};
use serde_json::Value;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A control-plane node whose API server is a web server, with an agent that reaches no Kubernetes API.
pub(crate) struct Node {
    pub(crate) agent: Agent,
    pub(crate) web: Web,
}

/// A static Pod for the control plane at [`lab::ROUTED_VIPS`]; `more` comes after [`BY_BGP`].
pub(crate) fn launch(host: &Host, kubeconfig: &Path, more: &[(&str, &str)]) -> Launch {
    let own = [("svc_enable", "false"), ("address", "10.99.0.1,fd99::1")];
    managing(host, kubeconfig, &[&BY_BGP[..], &own, more].concat()).instance("control-plane")
}

impl Node {
    pub(crate) fn start(host: &Host, more: &[(&str, &str)]) -> Result<Self> {
        let web = Web::start(host, &[(Ipv6Addr::UNSPECIFIED, 6443).into()])?;
        let check = [
            ("control_plane_health_check_address", "http://localhost:6443/livez"),
            ("control_plane_health_check_period_seconds", "1"),
            ("control_plane_health_check_failure_threshold", "2"),
        ];
        let launch = launch(host, Path::new("/nonexistent"), &[&check[..], more].concat());
        Ok(Self { agent: Agent::start_as(host, "", &launch)?, web })
    }

    /// Waits until the session with router `number` satisfies `is_so`, and returns its status.
    pub(crate) fn router(&self, number: usize, is_so: impl Fn(&Value) -> bool) -> Result<Value> {
        let found = eventually(TIMEOUT, "a session's state", || {
            let router = self.agent.status()?["routing"]["routers"][number].clone();
            if is_so(&router) { Ok(router) } else { Err(anyhow!("{router}")) }
        });
        found.map_err(|error| self.with_diagnostics(&error))
    }

    pub(crate) fn with_diagnostics(&self, error: &anyhow::Error) -> anyhow::Error {
        let status = self.agent.cli(&["status", "-o", "wide"]).unwrap_or_default();
        anyhow!("{error:#}\n== {} ==\n{}\n{status}", self.agent.host().name(), self.agent.log())
    }
}

/// Runs a test, and adds the nodes' logs and status to any error.
pub(crate) fn explain<const N: usize>(
    mut nodes: [Node; N],
    test: impl FnOnce(&mut [Node; N]) -> Result<()>,
) -> Result<()> {
    test(&mut nodes)
        .map_err(|error| nodes.iter().fold(error, |error, node| node.with_diagnostics(&error)))
}

/// Whether a status value contains `words`.
pub(crate) fn contains_text(value: &Value, words: &str) -> bool {
    value.to_string().contains(words)
}
