//! Turns backends that are given by DNS name into addresses, and follows the records.
//!
//! Every address of a name becomes a backend, so hosts that get them in another order build the same table. A failed
//! lookup keeps the last addresses, and leaves it to the health check.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::config::{Backend, BackendOptions, Config, NoticeKind, ServicePorts, is_link_local};
use crate::linux::nss;
use crate::linux::{StateFile, run_dir};
use crate::sources::{Change, Source, links};

const PERIOD: Duration = Duration::from_secs(3);

/// How long a new configuration waits for its names.
const FIRST_TIMEOUT: Duration = Duration::from_secs(3);

const MAX_ADDRESSES: usize = 64;

type Addresses = BTreeSet<IpAddr>;

struct Resolver {
    written: Config,
    addresses: BTreeMap<String, Addresses>,
    errors: BTreeMap<String, String>,
    /// Lookups cannot be cancelled, so each name has at most one.
    running: BTreeSet<String>,
    lookups: JoinSet<(String, Result<Addresses, String>)>,
    /// Lets an agent restart while DNS is down.
    saved: StateFile,
}

pub(crate) async fn resolve_names(mut source: Source) -> Source {
    let saved = StateFile::new(&run_dir(), &source.config.instance, "names", "");
    let mut resolver = Resolver {
        written: source.config,
        addresses: saved.read().unwrap_or_default().0,
        errors: BTreeMap::new(),
        running: BTreeSet::new(),
        lookups: JoinSet::new(),
        saved,
    };
    resolver.await_new_names().await;
    let (config, (sender, changes)) = (resolver.config().await, mpsc::channel(1));
    tokio::spawn(async move {
        let mut ticks = interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut file_error = None;
        loop {
            let is_changed = tokio::select! {
                change = source.changes.recv() => {
                    file_error = change.as_ref()?.as_ref().err().cloned();
                    match change? {
                        Ok(Change::All(config, _)) => resolver.written = *config,
                        other => sender.send(other).await.ok()?,
                    }
                    resolver.await_new_names().await;
                    file_error.is_none()
                }
                _ = ticks.tick(), if !resolver.written.features.host.balancers.is_empty() => {
                    resolver.start_lookups();
                    false
                }
                Some(Ok((name, result))) = resolver.lookups.join_next() => resolver.record(name, result),
            };
            if is_changed {
                let change =
                    Change::All(Box::new(resolver.config().await), ServicePorts::default());
                // The status must go on showing that the file is invalid.
                for message in [Ok(change)].into_iter().chain(file_error.clone().map(Err)) {
                    if sender.send(message).await.is_err() {
                        return Some(());
                    }
                }
            }
        }
    });
    Source { name: source.name, config, ports: source.ports, changes }
}

impl Resolver {
    fn start_lookups(&mut self) {
        let balancers = self.written.features.host.balancers.values();
        let names =
            BTreeSet::from_iter(balancers.flat_map(|it| &it.names).map(|it| it.name.clone()));
        self.addresses.retain(|name, _| names.contains(name));
        self.errors.retain(|name, _| names.contains(name));
        for name in names.into_iter().filter(|name| self.running.insert(name.clone())) {
            self.lookups.spawn(async move {
                let found = nss::host_addresses(&name).await.map_err(|error| error.to_string());
                (name, found.map(|all| all.into_iter().collect()))
            });
        }
    }

    async fn await_new_names(&mut self) {
        self.start_lookups();
        let all = async {
            while self
                .running
                .iter()
                .any(|it| !self.addresses.contains_key(it) && !self.errors.contains_key(it))
                && let Some(Ok((name, result))) = self.lookups.join_next().await
            {
                self.record(name, result);
            }
        };
        let _ = timeout(FIRST_TIMEOUT, all).await;
    }

    /// Returns whether the result differs from the last one.
    fn record(&mut self, name: String, result: Result<Addresses, String>) -> bool {
        self.running.remove(&name);
        match result {
            Ok(new) => {
                let had_error = self.errors.remove(&name).is_some();
                let is_new =
                    self.addresses.insert(name.clone(), new.clone()).as_ref() != Some(&new);
                if is_new {
                    tracing::info!(addresses = ?new, "resolved {name}");
                    if let Err(error) = self.saved.write(&self.addresses) {
                        let path = self.saved.path().display();
                        tracing::warn!(%error, "failed to write {path}; a restart will need DNS");
                    }
                }
                is_new || had_error
            }
            Err(error) => self.errors.insert(name, error).is_none(),
        }
    }

    async fn config(&self) -> Config {
        let mut config = self.written.clone();
        let mut own = config.local_peer.addresses.clone();
        if own.is_empty() && !self.addresses.is_empty() {
            let link =
                links::snapshot().await.ok().and_then(|mut all| all.remove(&config.interface));
            own.extend(link.iter().flat_map(|link| &link.addresses).map(ipnet::IpNet::addr));
        }
        add_backends(&mut config, &self.addresses, &own);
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
}

/// `own` stands in for loopback, which the kernel cannot balance to: Debian resolves a host's own name to 127.0.1.1.
fn add_backends(config: &mut Config, addresses: &BTreeMap<String, Addresses>, own: &[IpAddr]) {
    let is_usable = |it: &IpAddr| {
        !(config.vips.contains(it)
            || is_link_local(*it)
            || it.is_unspecified()
            || it.is_multicast())
    };
    for balancer in &mut config.load_balancers {
        let Some(options) =
            Arc::make_mut(&mut config.features).host.balancers.get_mut(&balancer.name)
        else {
            continue;
        };
        let mut backends = balancer.backends.to_vec();
        let needs_ipv6 = !options.is_proxied && balancer.on(&config.vips).any(IpAddr::is_ipv6);
        for named in &options.names {
            let found = addresses.get(&named.name).into_iter().flatten().filter_map(|it| {
                let mut alike =
                    own.iter().filter(|own| own.is_ipv4() == it.is_ipv4() && is_usable(own));
                if it.is_loopback() && !options.is_proxied { alike.next() } else { Some(it) }
            });
            let mut found = Vec::from_iter(found.copied().filter(is_usable).take(MAX_ADDRESSES));
            if !needs_ipv6 && found.iter().any(IpAddr::is_ipv4) {
                found.retain(IpAddr::is_ipv4);
            }
            for address in found {
                if backends.iter().all(|it| (it.address, it.port) != (address, named.port)) {
                    backends.push(Backend {
                        address,
                        port: named.port,
                        weight: named.weight,
                        node: None,
                    });
                    if named.options != BackendOptions::default() {
                        options
                            .backends
                            .insert((address, named.port).into(), named.options.clone());
                    }
                }
            }
        }
        backends.truncate(balancer.table_size.slots() as usize);
        balancer.backends = backends.into();
    }
}
