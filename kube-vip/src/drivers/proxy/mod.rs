//! The reverse proxy, for HTTP and TCP.
//!
//! It has its own runtime, so that a high request rate cannot delay the agent's lease renewals (every 40 ms).

mod budget;
mod exchange;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod headers;
mod idle_timeout;
mod interim;
mod listener;
mod request;
mod tcp;
mod threads;
mod upstream;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use self::listener::Listener;
pub use self::listener::Traffic;
use self::tcp::{Groups, Selector};
use self::threads::Threads;
use crate::config::Config;
use crate::plan::Proxy;

/// All listeners and their runtime.
#[derive(Default)]
pub struct Proxies {
    listeners: BTreeMap<SocketAddr, Listener>,
    /// By name, the load balancers in TCP mode.
    selectors: BTreeMap<String, Arc<Selector>>,
    groups: Groups,
    threads: Threads,
}

// Released versions had these. tokio's semaphores lack them, but a panic leaves their counts consistent.
impl UnwindSafe for Proxies {}
impl RefUnwindSafe for Proxies {}

impl Proxies {
    /// Updates the load balancers in TCP mode. Call this before [`Self::apply`].
    pub(crate) fn configure(&mut self, wanted: &BTreeMap<SocketAddr, Proxy>, config: &Config) {
        let mut old = std::mem::take(&mut self.selectors);
        let by_name =
            BTreeMap::from_iter(wanted.values().map(|proxy| (proxy.name.as_str(), proxy)));
        // A renamed load balancer keeps its connections.
        for (address, listener) in
            self.listeners.iter().filter(|(_, it)| !by_name.contains_key(&*it.name()))
        {
            if let Some((proxy, selector)) = wanted.get(address).zip(old.remove(&listener.name())) {
                old.entry(proxy.name.clone()).or_insert(selector);
            }
        }
        for balancer in &config.load_balancers {
            if let Some(proxy) = by_name.get(&*balancer.name) {
                let selector = old.remove(&proxy.name).unwrap_or_default();
                selector.update(proxy, balancer, config, &mut self.groups);
                self.selectors.insert(proxy.name.clone(), selector);
            }
        }
        self.groups.remove_unused();
    }

    /// Starts, updates and stops listeners to match `wanted`, and returns the errors. Stopping a listener closes its
    /// connections, since their address now belongs to another host.
    pub fn apply(&mut self, wanted: &BTreeMap<SocketAddr, Proxy>) -> Vec<String> {
        let mut failures = Vec::new();
        self.listeners.retain(|address, listener| {
            let stays = wanted.get(address).is_some_and(|proxy| proxy.here && listener.uses(self.selectors.get(&proxy.name)));
            if !stays {
                let mode = listener.mode();
                tracing::info!(proxy = %listener.name(), %address, "{mode} proxy stopped listening");
            }
            stays
        });

        for (address, proxy) in wanted.iter().filter(|(_, proxy)| proxy.here) {
            if let Some(listener) = self.listeners.get(address) {
                listener.update(proxy);
                continue;
            }
            match self.listen(*address, proxy) {
                Ok(listener) => {
                    tracing::info!(proxy = %proxy.name, %address, "{} proxy listening", listener.mode());
                    self.listeners.insert(*address, listener);
                }
                Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                    failures.push(format!(
                        "{}: failed to listen on {address}: {error}; grant the capability \
                         NET_BIND_SERVICE",
                        proxy.name
                    ));
                }
                Err(error) => failures.push(format!(
                    "{}: failed to listen on {address}: {error}; check that no other program \
                     uses the port",
                    proxy.name
                )),
            }
        }
        failures
    }

    /// The counters of the listener on `address`, if there is one.
    pub fn traffic(&self, address: &SocketAddr) -> Option<Arc<Traffic>> {
        self.listeners.get(address).map(Listener::traffic)
    }

    fn listen(&mut self, address: SocketAddr, proxy: &Proxy) -> std::io::Result<Listener> {
        let selector = self.selectors.get(&proxy.name).cloned();
        let runtimes =
            if selector.is_some() { self.threads.for_tcp()? } else { self.threads.for_http()? };
        Listener::start(
            address,
            proxy,
            selector,
            runtimes.iter().map(tokio::runtime::Runtime::handle),
        )
    }
}
