//! Goes by another configuration, as far as this host can.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tracing::{error, info, warn};

use super::state::{Agent, State};
use crate::config::{Config, ConfigError, Limits, LoadBalancer, TransportAddr};
use crate::plan::{self, HeldAddress};
use crate::preflight::{
    check_change, check_host, check_host_ports, find_vip_interfaces, keep_uplinks, unfit_vip,
    use_first_names,
};
use crate::publish::VipLocks;
use crate::source::Change;
use crate::source::links::Links;

impl Agent {
    /// Takes up what has changed. Says whether all that follows from it has been done.
    pub(super) async fn take_up(&mut self, change: Result<Change, ConfigError>) -> bool {
        let config = match change {
            Ok(Change::Ports(changed)) => return self.follow_pods(changed).await,
            Ok(Change::All(config, ports)) => {
                self.next_ports = Some(ports);
                self.find_ways(&*self.state.lock().await);
                Ok(*config)
            }
            Err(error) => Err(error),
        };
        self.configure(config).await;
        false
    }

    /// Has others serve these ports of Services. Says whether nothing else follows from that, as nearly always.
    async fn follow_pods(&mut self, changed: Vec<(TransportAddr, Arc<LoadBalancer>)>) -> bool {
        let state = Arc::clone(&self.state);
        let state = &mut *state.lock().await;
        let before = changed.iter().filter_map(|(place, _)| state.view.ports.get(place));
        let mut all = before.chain(changed.iter().map(|(_, balancer)| balancer));
        let follows = self.has_planned
            && state.failures.is_empty()
            && all.all(|it| plan::run_on_peers(&state.config, &it.backends))
            && plan::follow(&state.view, &mut state.desired, &changed);
        if !follows {
            let mut ports = state.view.ports.clone();
            ports.extend(changed);
            self.next_ports = Some(ports);
            self.find_ways(state);
            return false;
        }
        let places: Vec<TransportAddr> = changed.iter().map(|(place, _)| *place).collect();
        state.view.ports.extend(changed);
        let dataplane = &state.desired.dataplane;
        match tokio::task::block_in_place(|| state.drivers.dataplane.follow(dataplane, &places)) {
            Ok((changes, ports)) => {
                if let Some(peers) = &state.drivers.peers {
                    peers.show_ports(ports);
                }
                changes.tell();
                true
            }
            Err(error) => {
                warn!("all is written anew: {:#}", anyhow::Error::from(error));
                false
            }
        }
    }

    /// Has the ways found to all hosts and backends that need one.
    fn find_ways(&self, state: &State) {
        let ports = self.next_ports.as_ref().unwrap_or(&state.view.ports);
        self.sources.resolve(&state.config, ports);
    }

    /// Goes by a changed configuration, or refuses it whole.
    async fn configure(&mut self, read: Result<Config, ConfigError>) {
        let state = Arc::clone(&self.state);
        let mut state = state.lock().await;
        let links =
            without(self.sources.links.borrow_and_update().clone(), &state.desired.addresses);
        // Of thousands of Services no copy is made where none will be needed.
        let may_be_deferred =
            |new: &&Config| state.cluster.is_none() || check_host(new, &links).is_err();
        self.deferred = read.as_ref().ok().filter(may_be_deferred).cloned();
        match read.map_err(anyhow::Error::from).and_then(|mut new| {
            let whole = prune_services(&mut new, &links, &mut self.locks);
            if state.cluster.is_some() {
                keep_uplinks(&mut new, &self.written, &links);
            }
            check_host(&new, &links)?;
            check_host_ports(&new)?;
            check_change(&new, &self.written)?;
            self.locks.change(new.vips.addresses().copied())?;
            self.unpruned = whole;
            Ok(new)
        }) {
            Ok(mut new) => {
                self.deferred = None;
                for warning in new.warnings().difference(&self.written.warnings()) {
                    warn!("{warning}");
                }
                let limits = &state.config.limits;
                new.limits = Limits { ipv6: limits.ipv6 || new.limits.ipv6, ..limits.clone() };
                self.follow(&mut state, new);
            }
            Err(error) => {
                let why = format!("{error:#}");
                if state.refused.as_ref() != Some(&why) {
                    error!("refused, the old configuration stays in force: {why}");
                }
                state.refused = Some(why);
            }
        }
    }

    /// Goes by a configuration that has been checked.
    fn follow(&mut self, state: &mut State, new: Config) {
        info!("{} has changed: taken up", state.config_path.display());
        self.sources.check(&new);
        if let Some(vacancy) = &self.vacancy {
            vacancy.ask(&new, &self.sources.links.borrow());
        }
        let before = std::mem::replace(&mut self.written, Arc::new(new));
        self.election.configure(&before, &self.written);
        self.add_members(state);
        state.refused = None;
    }

    /// Takes up what this host could not serve and now can: a file that named an interface without an address, for
    /// one, or Services' addresses that another instance had.
    pub(super) async fn try_again(&mut self) {
        if let Some(deferred) = self.deferred.take() {
            self.configure(Ok(deferred)).await;
            return;
        }
        let Some(whole) = &self.unpruned else { return };
        let held = Arc::clone(&self.state.lock().await.desired.addresses);
        let links = without(self.sources.links.borrow().clone(), &held);
        let mut new = whole.clone();
        prune_services(&mut new, &links, &mut self.locks);
        if new.vips != self.written.vips {
            let whole = whole.clone();
            self.configure(Ok(whole)).await;
        }
    }

    /// Adds the hosts to the configuration that take part and that the file does not name.
    pub(super) fn add_members(&mut self, state: &mut State) {
        let unnamed =
            self.election.member().map(|it| it.unnamed(&self.written)).unwrap_or_default();
        let mut config = Arc::clone(&self.written);
        if !unnamed.is_empty() {
            Arc::make_mut(&mut config).remote_peers.extend(unnamed);
        }
        if state.config != config {
            state.config = config;
            self.find_ways(state);
        }
    }
}

/// This host's interfaces without the VIPs that it holds there: one may have to go to another.
fn without(mut links: Links, held: &BTreeSet<HeldAddress>) -> Links {
    for (name, link) in &mut links {
        let here = held.iter().filter(|it| it.interface == name.as_str()).map(|it| it.address);
        let here: BTreeSet<IpAddr> = here.collect();
        let is_vip =
            |it: &ipnet::IpNet| it.prefix_len() == it.max_prefix_len() && here.contains(&it.addr());
        link.addresses.retain(|it| !is_vip(it));
    }
    links
}

/// Finds the interfaces of Services' addresses, and takes those out that this host cannot serve, so that the
/// others are. What there was before, where that may come out in another way later.
pub(super) fn prune_services(
    config: &mut Config,
    links: &Links,
    locks: &mut VipLocks,
) -> Option<Config> {
    use_first_names(config, links);
    let before = config.vips.interfaces().next().map(|_| config.clone());
    find_vip_interfaces(config, links);
    let whole = config.leave_out(|config, vip| {
        let taken = || locks.take(vip).err().map(|error| error.to_string());
        unfit_vip(vip, config, links).or_else(taken)
    });
    before.or(whole)
}
