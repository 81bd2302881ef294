//! Turns backends that are given by DNS name into addresses, and follows the records.
//!
//! Every address of a name becomes a backend, so hosts that get them in another order build the same table. A failed
//! lookup keeps the last addresses, and leaves it to the health check.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::config::{
    Backend, BackendOptions, Config, ConfigError, NamedBackend, NoticeKind, ServicePorts, Vips,
    is_link_local,
};
use crate::linux::nss;
use crate::linux::{StateFile, run_dir};
use crate::sources::{Change, Source, links};

const PERIOD: Duration = Duration::from_secs(3);

/// How long a new configuration waits for its names.
const FIRST_TIMEOUT: Duration = Duration::from_secs(3);

const MAX_ADDRESSES: usize = 64;

type Addresses = BTreeSet<IpAddr>;

struct Resolver {
    /// The configuration as it was loaded, without the resolved backends.
    loaded: Config,
    addresses: BTreeMap<String, Addresses>,
    errors: BTreeMap<String, String>,
    /// Lookups cannot be cancelled, so each name has at most one.
    running: BTreeSet<String>,
    lookups: JoinSet<(String, Result<Addresses, String>)>,
    /// Lets an agent restart while DNS is down.
    saved: StateFile,
}

/// Wraps `source`, so that its configurations include the backends that are given by DNS name.
pub(crate) async fn resolve_names(source: Source) -> Source {
    // Start from the addresses that the previous agent has saved, in case DNS is down.
    let scope = "";
    let saved = StateFile::new(&run_dir(), &source.config.instance, "names", scope);
    let (addresses, _age) = saved.read().unwrap_or_default();
    let mut resolver = Resolver {
        loaded: source.config,
        addresses,
        errors: BTreeMap::new(),
        running: BTreeSet::new(),
        lookups: JoinSet::new(),
        saved,
    };

    resolver.await_new_names().await;
    let config = resolver.config().await;

    let (sender, changes) = mpsc::channel(1);
    tokio::spawn(resolver.run(source.changes, sender));
    Source { name: source.name, config, ports: source.ports, changes }
}

impl Resolver {
    /// Forwards the file's `changes` to `sender`, with the backends' DNS names resolved. Also sends the configuration
    /// again whenever a lookup has a new result.
    ///
    /// Runs until either channel closes. The result is always `None`: it only lets `?` end the loop.
    async fn run(
        mut self,
        mut changes: mpsc::Receiver<Result<Change, ConfigError>>,
        sender: mpsc::Sender<Result<Change, ConfigError>>,
    ) -> Option<()> {
        let mut ticks = interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Set while the file is invalid. Sending a configuration clears the error from the agent's status, so the error
        // must then be sent again.
        let mut file_error = None;

        loop {
            tokio::select! {
                change = changes.recv() => {
                    let change = change?;
                    file_error = change.as_ref().err().cloned();
                    match change {
                        Ok(Change::All(config, _)) => self.loaded = *config,
                        // Errors and changes of ports have no names to resolve.
                        other => sender.send(other).await.ok()?,
                    }

                    // Resolve any new names, and send the configuration unless the file is invalid.
                    self.await_new_names().await;
                    if file_error.is_none() {
                        self.publish(&sender, file_error.as_ref()).await?;
                    }
                }
                _ = ticks.tick(), if self.may_have_names() => {
                    self.start_lookups();
                }
                Some(Ok((name, result))) = self.lookups.join_next() => {
                    let has_changed = self.record(name, result);
                    if has_changed {
                        self.publish(&sender, file_error.as_ref()).await?;
                    }
                }
            }
        }
    }

    /// Whether any backend may be given by DNS name. Such backends are stored among a load balancer's extra options, so
    /// there are none unless some load balancer has such options.
    fn may_have_names(&self) -> bool {
        let options_by_balancer = &self.loaded.features.host.balancers;
        !options_by_balancer.is_empty()
    }

    /// Sends the configuration with the resolved backends, followed by `file_error` if there is one. Returns `None` if
    /// the channel has closed.
    async fn publish(
        &self,
        sender: &mpsc::Sender<Result<Change, ConfigError>>,
        file_error: Option<&ConfigError>,
    ) -> Option<()> {
        let change = Change::All(Box::new(self.config().await), ServicePorts::default());
        sender.send(Ok(change)).await.ok()?;

        // Repeat the error, so that the agent's status goes on showing that the file is invalid.
        if let Some(error) = file_error {
            sender.send(Err(error.clone())).await.ok()?;
        }
        Some(())
    }

    /// Starts a DNS lookup for each backend that is configured by name, unless one is running already. Forgets the
    /// results for names that are no longer configured.
    fn start_lookups(&mut self) {
        let balancers = self.loaded.features.host.balancers.values();
        let backends = balancers.flat_map(|balancer| &balancer.names);
        let names: BTreeSet<_> = backends.map(|backend| backend.name.clone()).collect();
        self.addresses.retain(|name, _| names.contains(name));
        self.errors.retain(|name, _| names.contains(name));

        for name in names {
            let is_already_running = !self.running.insert(name.clone());
            if is_already_running {
                continue;
            }
            self.lookups.spawn(async move {
                let found = nss::host_addresses(&name).await.map_err(|error| error.to_string());
                (name, found.map(|all| all.into_iter().collect()))
            });
        }
    }

    /// Starts the lookups, and waits up to [`FIRST_TIMEOUT`] for the names that have no result yet.
    async fn await_new_names(&mut self) {
        self.start_lookups();
        let first_results = async {
            while self.has_new_names()
                && let Some(Ok((name, result))) = self.lookups.join_next().await
            {
                self.record(name, result);
            }
        };
        let _ = timeout(FIRST_TIMEOUT, first_results).await;
    }

    /// Whether a name's first lookup is still running.
    fn has_new_names(&self) -> bool {
        self.running
            .iter()
            .any(|name| !self.addresses.contains_key(name) && !self.errors.contains_key(name))
    }

    /// Stores the result of looking up `name`, and saves changed addresses to a file for the next start. A failure
    /// keeps the last addresses.
    ///
    /// Returns whether the addresses have changed, or the name has begun or ceased to fail.
    fn record(&mut self, name: String, result: Result<Addresses, String>) -> bool {
        self.running.remove(&name);
        let new = match result {
            Ok(addresses) => addresses,
            Err(error) => {
                let previous_error = self.errors.insert(name, error);
                return previous_error.is_none();
            }
        };

        let had_error = self.errors.remove(&name).is_some();
        if self.addresses.get(&name) == Some(&new) {
            return had_error;
        }

        tracing::info!(addresses = ?new, "resolved {name}");
        self.addresses.insert(name, new);
        if let Err(error) = self.saved.write(&self.addresses) {
            let path = self.saved.path().display();
            tracing::warn!(%error, "failed to write {path}; a restart will need DNS");
        }
        true
    }

    /// The loaded configuration with the resolved backends, and a notice for each name whose lookup
    /// fails.
    async fn config(&self) -> Config {
        let mut config = self.loaded.clone();
        let host_addresses = self.host_addresses().await;
        add_backends(&mut config, &self.addresses, &host_addresses);

        for (name, error) in &self.errors {
            let effect = if self.addresses.contains_key(name) {
                "keeping its addresses"
            } else {
                "it is not used"
            };
            config.add_notice(
                NoticeKind::UnresolvedBackend,
                format!("backend {name}: {error}; {effect}"),
            );
        }
        config
    }

    /// Returns this host's addresses, which replace loopback addresses in DNS answers.
    ///
    /// If none are configured, they are read from the host's interface. That is skipped while there are no DNS answers.
    async fn host_addresses(&self) -> Vec<IpAddr> {
        let mut host_addresses = self.loaded.local_peer.addresses.clone();
        let has_dns_answers = !self.addresses.is_empty();
        if host_addresses.is_empty()
            && has_dns_answers
            && let Ok(links) = links::snapshot().await
            && let Some(link) = links.get(&self.loaded.interface)
        {
            host_addresses.extend(link.addresses.iter().map(ipnet::IpNet::addr));
        }
        host_addresses
    }
}

/// Adds a backend to each load balancer for every usable address of the DNS names that it lists. `resolved` has the
/// addresses of each name.
///
/// `host_addresses` replace loopback addresses, which the kernel cannot balance to: Debian resolves a host's own name
/// to 127.0.1.1. A balancer that proxies its connections needs no such replacement.
fn add_backends(
    config: &mut Config,
    resolved: &BTreeMap<String, Addresses>,
    host_addresses: &[IpAddr],
) {
    for balancer in &mut config.load_balancers {
        let features = Arc::make_mut(&mut config.features);
        let Some(options) = features.host.balancers.get_mut(&balancer.name) else { continue };
        let has_ipv6_vip = balancer.on(&config.vips).any(IpAddr::is_ipv6);
        let needs_ipv6 = !options.is_proxied && has_ipv6_vip;
        let loopback_replacements = if options.is_proxied { None } else { Some(host_addresses) };

        let mut backends = balancer.backends.to_vec();
        for dns_backend in &options.names {
            let Some(addresses) = resolved.get(&dns_backend.name) else { continue };
            let mut usable = usable_addresses(addresses, loopback_replacements, &config.vips);
            // A dual-stack host would otherwise become two backends.
            if !needs_ipv6 && usable.iter().any(IpAddr::is_ipv4) {
                usable.retain(IpAddr::is_ipv4);
            }

            for address in usable {
                let options_by_backend = &mut options.backends;
                add_backend(dns_backend, address, &mut backends, options_by_backend);
            }
        }

        // The balancer's hash table cannot hold more backends than it has slots.
        backends.truncate(balancer.table_size.slots() as usize);
        balancer.backends = backends.into();
    }
}

/// Adds one `address` of a backend that is configured by DNS name to `backends`, unless it is listed already. Options
/// that differ from the default are stored in `backend_options`.
fn add_backend(
    named: &NamedBackend,
    address: IpAddr,
    backends: &mut Vec<Backend>,
    backend_options: &mut BTreeMap<SocketAddr, BackendOptions>,
) {
    let port = named.port;
    if backends.iter().any(|backend| backend.address == address && backend.port == port) {
        return;
    }

    backends.push(Backend { address, port, weight: named.weight, node: None });
    if named.options != BackendOptions::default() {
        backend_options.insert(SocketAddr::new(address, port), named.options.clone());
    }
}

/// Returns up to [`MAX_ADDRESSES`] of the `resolved` addresses that can be backends. If `loopback_replacements` is
/// given, a loopback address is replaced by the first usable address of the same IP version from that list.
fn usable_addresses(
    resolved: &Addresses,
    loopback_replacements: Option<&[IpAddr]>,
    vips: &Vips,
) -> Vec<IpAddr> {
    let mut usable = Vec::new();
    for address in resolved {
        let candidate = match loopback_replacements {
            Some(replacements) if address.is_loopback() => replacements
                .iter()
                .find(|other| other.is_ipv4() == address.is_ipv4() && is_usable(**other, vips)),
            _ => Some(address),
        };
        if let Some(&candidate) = candidate
            && is_usable(candidate, vips)
        {
            usable.push(candidate);
        }
        if usable.len() == MAX_ADDRESSES {
            break;
        }
    }
    usable
}

/// Whether a backend can have `address`.
fn is_usable(address: IpAddr, vips: &Vips) -> bool {
    !(vips.contains(&address)
        || is_link_local(address)
        || address.is_unspecified()
        || address.is_multicast())
}
