//! The reverse proxy, for HTTP and TCP.
//!
//! It has its own threads, so that a high request rate cannot delay the agent's lease renewals (every 40 ms).

mod access_log;
mod attempts;
mod budget;
mod http;
mod listener;
mod selector;
mod settings;
mod socket;
mod succession;
mod tcp;
#[cfg(test)]
mod tests;
mod threads;
mod timer;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tracing::info;

pub(crate) use self::access_log::{dropped_lines, flush_access_log};
#[cfg(feature = "testing")]
pub(crate) use self::http::fuzzing;
use self::listener::Listener;
pub(crate) use self::listener::Traffic;
use self::selector::{Groups, Selector};
use self::settings::Settings;
use self::succession::Inherited;
pub(crate) use self::succession::{Handover, Load, Loads, Verdicts};
use self::threads::Threads;
use crate::config::Config;
use crate::plan::Proxy;

/// All listeners and their threads.
#[derive(Default)]
pub(crate) struct Proxies {
    listeners: BTreeMap<SocketAddr, Listener>,
    /// They accept until [`Self::close_outdated`].
    outdated_listeners: Vec<Listener>,
    /// By the load balancer's name, as are the selectors.
    settings: BTreeMap<String, Arc<Settings>>,
    /// That of a removed load balancer stays until its connections have ended.
    selectors: BTreeMap<String, Arc<Selector>>,
    affinity_groups: Groups,
    /// What the previous agent has handed over, until the next [`Self::start_listeners`].
    inherited: Inherited,
    threads: Threads,
}

impl Proxies {
    /// Reads the options that the plan does not carry. Call this before [`Self::start_listeners`].
    pub(crate) fn configure(&mut self, config: &Config) {
        self.settings = Settings::of_all(config);
    }

    /// Starts and updates listeners to match `wanted`, and returns the errors.
    ///
    /// It leaves unwanted listeners open until [`Self::close_outdated`]. Their VIP may still be
    /// assigned, and clients that arrive meanwhile should be served rather than refused.
    pub(crate) fn start_listeners(&mut self, wanted: &BTreeMap<SocketAddr, Proxy>) -> Vec<String> {
        self.update_selectors(wanted);
        self.restore_session_affinity();
        self.update_listeners(wanted);

        // A new listener may need a port that an outdated one still has, so set `SO_REUSEPORT` on those.
        let old_listener_addresses: Vec<_> =
            self.outdated_listeners.iter().flat_map(Listener::share_ports).collect();

        let mut failures = Vec::new();
        for (address, proxy) in wanted {
            let should_listen_on_this_host = proxy.here;
            if should_listen_on_this_host
                && !self.listeners.contains_key(address)
                && let Err(error) = self.listen(*address, &proxy.name, &old_listener_addresses)
            {
                failures.push(describe_listen_error(&proxy.name, *address, &error));
            }
        }

        // Close the sockets that the previous agent has handed over, but that no listener has taken.
        self.inherited.sockets.clear();
        failures
    }

    pub(crate) fn close_outdated(&mut self) {
        for listener in self.outdated_listeners.drain(..) {
            listener.close();
        }
    }

    /// Whether one of the `wanted` proxies should listen on this host (`here`), but has no listener yet.
    pub(crate) fn lacks_listener(&self, wanted: &BTreeMap<SocketAddr, Proxy>) -> bool {
        wanted.iter().any(|(address, proxy)| proxy.here && !self.listeners.contains_key(address))
    }

    /// The counters of the listener on `address`, if there is one.
    pub(crate) fn traffic(&self, address: &SocketAddr) -> Option<Arc<Traffic>> {
        self.listeners.get(address).map(Listener::traffic)
    }

    /// Creates, updates and removes the selectors, which choose each load balancer's backends, to match `wanted`.
    fn update_selectors(&mut self, wanted: &BTreeMap<SocketAddr, Proxy>) {
        let wanted_by_name: BTreeMap<&String, &Proxy> =
            wanted.values().map(|proxy| (&proxy.name, proxy)).collect();
        self.move_renamed_selectors(wanted, &wanted_by_name);
        self.drain_removed_selectors(&wanted_by_name);

        for (name, proxy) in wanted_by_name {
            // A load balancer that the configuration does not describe gets the defaults of `type: http`.
            let configured = self.settings.get(name).cloned();
            let settings = configured.unwrap_or_else(|| Arc::new(Settings::gateway(name)));
            let selector = self.selectors.entry(name.clone()).or_default();
            selector.update(proxy, settings, &mut self.affinity_groups);
        }
        self.affinity_groups.remove_unused();
    }

    /// Moves the backend selector of each renamed load balancer to its new name, so that its connection counts and
    /// session affinity survive.
    ///
    /// A load balancer counts as renamed if its name is no longer wanted, and a new name has its listener's address.
    fn move_renamed_selectors(
        &mut self,
        wanted: &BTreeMap<SocketAddr, Proxy>,
        wanted_by_name: &BTreeMap<&String, &Proxy>,
    ) {
        for (address, listener) in &self.listeners {
            let Some(proxy) = wanted.get(address) else { continue };
            let old_name = listener.name();
            let new_name = &proxy.name;

            let is_renamed =
                !wanted_by_name.contains_key(&old_name) && !self.selectors.contains_key(new_name);
            if is_renamed && let Some(selector) = self.selectors.remove(&old_name) {
                self.selectors.insert(new_name.clone(), selector);
            }
        }
    }

    /// Drains the backend selectors of the load balancers that are no longer wanted, and removes each once its last
    /// connection has ended.
    fn drain_removed_selectors(&mut self, wanted_by_name: &BTreeMap<&String, &Proxy>) {
        self.selectors.retain(|name, selector| {
            if wanted_by_name.contains_key(name) {
                return true;
            }

            selector.drain();
            // Each open connection holds a reference.
            Arc::strong_count(selector) > 1
        });
    }

    /// Gives each running listener its load balancer's current selector of backends. A listener that is no longer
    /// wanted on this host, or needs different sockets, moves to `outdated_listeners` to be closed later.
    fn update_listeners(&mut self, wanted: &BTreeMap<SocketAddr, Proxy>) {
        for (address, listener) in std::mem::take(&mut self.listeners) {
            if let Some(proxy) = wanted.get(&address)
                && proxy.here
                && let Some(selector) = self.selectors.get(&proxy.name)
                && listener.try_switch_to(selector)
            {
                self.listeners.insert(address, listener);
                continue;
            }

            info!(proxy = %listener.name(), %address, "{} proxy stopped listening", listener.mode());
            self.outdated_listeners.push(listener);
        }
    }

    /// Starts a listener on `address` for the load balancer `name`, and the proxy's threads if they are not running
    /// yet. It may share its port with the outdated listeners at `old_listener_addresses`.
    fn listen(
        &mut self,
        address: SocketAddr,
        name: &str,
        old_listener_addresses: &[SocketAddr],
    ) -> io::Result<()> {
        let Some(selector) = self.selectors.get(name) else { return Ok(()) };
        let threads = self.threads.start()?;
        let inherited = &mut self.inherited.sockets;
        let listener =
            Listener::start(address, selector, threads, inherited, old_listener_addresses)?;

        info!(proxy = %name, %address, "{} proxy listening", listener.mode());
        self.listeners.insert(address, listener);
        Ok(())
    }
}

fn describe_listen_error(name: &str, address: SocketAddr, error: &io::Error) -> String {
    let remedy = match error.kind() {
        io::ErrorKind::PermissionDenied => "grant the capability NET_BIND_SERVICE",
        _ if error.raw_os_error() == Some(libc::EMFILE) => "raise LimitNOFILE",
        _ => "check that no other program uses the port",
    };
    format!("{name}: failed to listen on {address}: {error}; {remedy}")
}
