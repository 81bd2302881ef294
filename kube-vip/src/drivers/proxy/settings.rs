//! What the configuration says about one proxied load balancer, besides its backends.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use crate::config::{Affinity, Algorithm, BalancerOptions, Config, Timeouts};

/// Allows for two lost SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const GATEWAY_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// For a request's head, and with `type: http` for that of the response.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Tcp,
    /// `mode: http`, which passes requests on as they are.
    Http,
    /// `type: http`, which addresses each request to a backend's URL.
    Gateway,
}

#[derive(Debug, Default)]
pub(super) struct Settings {
    pub(super) name: String,
    pub(super) mode: Mode,
    pub(super) options: BalancerOptions,
    /// How long a client keeps its backend.
    pub(super) affinity: Option<Duration>,
    pub(super) drain_timeout: Option<Duration>,
    sources: Option<Vec<IpNet>>,
}

impl Settings {
    /// Returns the settings of all load balancers that run through the user-space proxy, by name.
    pub(super) fn of_all(config: &Config) -> BTreeMap<String, Arc<Self>> {
        let mut all = Vec::new();

        // Load balancers of `type: http` always use the proxy.
        for balancer in &config.http_balancers {
            let options = config.options_of(&balancer.name).clone();
            all.push(Self { options, ..Self::gateway(&balancer.name) });
        }

        // The others use it only if they are configured to, or have listen addresses of their own.
        for balancer in &config.load_balancers {
            let options = config.options_of(&balancer.name);
            if !options.is_proxied && options.listen.is_empty() {
                continue;
            }

            let has_affinity = balancer.affinity != Affinity::None;
            all.push(Self {
                name: balancer.name.to_string(),
                mode: if options.proxy.is_http { Mode::Http } else { Mode::Tcp },
                options: options.clone(),
                affinity: has_affinity.then_some(balancer.affinity_timeout),
                drain_timeout: config.drain_timeout,
                sources: balancer.source_ranges.clone(),
            });
        }

        all.into_iter().map(|settings| (settings.name.clone(), Arc::new(settings))).collect()
    }

    pub(super) fn gateway(name: &str) -> Self {
        Self { name: name.to_owned(), mode: Mode::Gateway, ..Self::default() }
    }

    pub(super) fn admits(&self, client: IpAddr) -> bool {
        let Some(ranges) = &self.sources else { return true };
        client.is_loopback() || ranges.iter().any(|range| range.contains(&client))
    }

    /// Whether a client belongs to one backend.
    pub(super) fn is_sticky(&self) -> bool {
        self.affinity.is_some()
            || matches!(self.options.algorithm, Algorithm::Source | Algorithm::Single)
    }

    /// Whether a client sticks to a server only because the session affinity table remembers it.
    ///
    /// With the algorithms `source` and `single`, the algorithm itself determines the server.
    pub(super) fn remembers_client_servers(&self) -> bool {
        self.affinity.is_some()
            && !matches!(self.options.algorithm, Algorithm::Source | Algorithm::Single)
    }

    pub(super) fn timeouts(&self) -> &Timeouts {
        &self.options.proxy.timeouts
    }

    pub(super) fn connect_timeout(&self) -> Duration {
        let is_gateway = self.mode == Mode::Gateway;
        let default = if is_gateway { GATEWAY_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        self.timeouts().connect.unwrap_or(default)
    }

    pub(super) fn queue_timeout(&self) -> Duration {
        self.timeouts().queue.unwrap_or(self.connect_timeout())
    }

    pub(super) fn request_timeout(&self) -> Duration {
        self.timeouts().request.or(self.timeouts().client).unwrap_or(HEADERS_TIMEOUT)
    }

    pub(super) fn keep_alive_timeout(&self) -> Duration {
        self.timeouts().keep_alive.unwrap_or(self.request_timeout())
    }

    /// How long a backend may take to send its response headers. Unless it is configured, only gateway mode (`type:
    /// http`) has a limit.
    pub(super) fn response_timeout(&self) -> Option<Duration> {
        let default = (self.mode == Mode::Gateway).then_some(HEADERS_TIMEOUT);
        self.timeouts().server.or(default)
    }
}
