//! The HTTP reverse proxy.
//!
//! It has its own runtime, so that a high request rate cannot delay the agent's lease renewals (every 40 ms).

mod exchange;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod headers;
mod idle_timeout;
mod interim;
mod listener;
mod request;
mod upstream;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::runtime::Runtime;

use self::listener::Listener;
pub use self::listener::Traffic;
use crate::plan::Proxy;

/// The proxy is I/O-bound, so few threads suffice.
const THREADS: usize = 2;

/// All HTTP listeners and their runtime.
#[derive(Default)]
pub struct Proxies {
    listeners: BTreeMap<SocketAddr, Listener>,
    runtime: Option<Runtime>,
}

impl Proxies {
    /// Starts, updates and stops listeners to match `wanted`, and returns the errors. Stopping a listener closes its
    /// connections, since their address now belongs to another host.
    pub fn apply(&mut self, wanted: &BTreeMap<SocketAddr, Proxy>) -> Vec<String> {
        let mut failures = Vec::new();
        self.listeners.retain(|address, listener| {
            let stays = wanted.get(address).is_some_and(|proxy| proxy.here);
            if !stays {
                tracing::info!(proxy = %listener.name(), %address, "HTTP proxy stopped listening");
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
                    tracing::info!(proxy = %proxy.name, %address, "HTTP proxy listening");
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
        let runtime = match &mut self.runtime {
            Some(runtime) => runtime,
            none => none.insert(
                tokio::runtime::Builder::new_multi_thread()
                    .worker_threads(THREADS)
                    .thread_name("proxy")
                    .enable_all()
                    .build()?,
            ),
        };
        Listener::start(address, proxy, runtime.handle())
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        self.listeners.clear();
        if let Some(runtime) = self.runtime.take() {
            // A normal drop would block, which tokio forbids in an async context.
            runtime.shutdown_background();
        }
    }
}
