//! One turn of the main loop: what is known becomes a view, the view a plan, the plan what drivers do.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use tracing::{error, info, warn};

use super::vacancy::Vacancy;
use super::{Agent, State, owns};
use crate::address::Report;
use crate::dataplane::World;
use crate::election::quorum::Member;
use crate::netfilter;
use crate::plan::{self, Desired, HeldAddress, Last};
use crate::view::{ByLease, Standing, Standings, View};

/// Of more new addresses than this, those come first that clients need.
const MANY: usize = 50;

impl Agent {
    /// Extends the addresses that would go by themselves.
    pub(super) async fn extend(&mut self) {
        let state = self.state.lock().await;
        if self.addresses.are_limited() {
            for error in report(self.addresses.build(&state.desired.addresses).await) {
                warn!("{error}");
            }
        }
    }

    /// Makes these addresses local ones.
    async fn build(&mut self, state: &State, wanted: &BTreeSet<HeldAddress>) -> Report {
        let built = self.addresses.build(wanted).await;
        self.beat();
        let taken = built.added.iter().map(|held| held.address);
        let flushed: Vec<_> = taken.filter(|vip| state.config.flushed.contains(vip)).collect();
        netfilter::forget(&flushed);
        built
    }

    /// Everything that is known now. `lacks_ipv6`: the programs do not know that version yet.
    fn view(&mut self, state: &State, lacks_ipv6: bool) -> View {
        let forwards = state.driver.has_rules().then(|| {
            let uplinks: Vec<_> = state.config.interfaces().collect();
            self.parameters.forward(plan::forwarded(&state.config), &uplinks)
        });
        // What keeps the address must not answer for it when another host does.
        let silenced = state.driver.strength(&state.config.interface).keeps_deadlines();
        let by_lease =
            self.by_lease.map(|it| ByLease { keeps_address: it.keeps_address && silenced });
        let said = self.said.borrow_and_update().clone();
        self.election.settle();
        let mut standings =
            if self.owns_later { Standings::default() } else { self.election.standings() };
        if let Some(vacancy) = &mut self.vacancy {
            vacancy.judge(&mut standings, |epoch| self.election.is_first(epoch));
        }
        let config =
            if lacks_ipv6 { Arc::new(state.config.of_ipv4()) } else { Arc::clone(&state.config) };
        View {
            config,
            ports: self.next_ports.take().unwrap_or_else(|| state.view.ports.clone()),
            links: self.links.borrow_and_update().clone(),
            hops: self.hops.borrow_and_update().clone(),
            // With an end so near no tables are made for what others say now.
            probes: match self.leaving {
                true => state.view.probes.clone(),
                false => self.probes.borrow_and_update().clone(),
            },
            health: self.health.borrow_and_update().clone(),
            unready: self.election.unready().or_else(|| said.counts(&standings)),
            secret: self.election.secret(),
            standings,
            forwards,
            leads: self.election.leads(),
            by_lease,
        }
    }

    /// Lets others come first where a VIP has to go somewhere, while they serve better than this host.
    pub(super) fn stand_back(&mut self, state: &State) {
        let standings = self.election.standings();
        let owners = standings.values().filter_map(|standing| match standing {
            Standing::Follower { owner } => owner.as_deref(),
            Standing::Owner { .. } => None,
        });
        let awaits = state.peers.as_ref().is_some_and(|peers| peers.awaits(owners));
        self.election.set_reserve(self.serves_less, awaits);
        let leaves = self.election.mind_server(&self.health.borrow());
        if std::mem::replace(&mut self.server_is_down, leaves) != leaves && leaves {
            warn!("this node's API server does not answer: another node is to have the virtual IP");
        }
    }

    /// View, plan, drivers. False where something has to be tried again.
    pub(super) async fn reconcile(&mut self) -> bool {
        let state = Arc::clone(&self.state);
        let mut state = state.lock().await;
        self.know_hosts(&mut state);
        state.quorum = self.election.member().map(Member::standing);
        let (ipv6, owns_any) = (state.config.limits.ipv6, owns(&state.desired));
        let is_partial = self.whole_programs.is_missing(&state.driver, ipv6, owns_any);
        let lacks_ipv6 = ipv6 && state.driver.lacks_ipv6();
        let view = self.view(&state, lacks_ipv6);
        self.election.tell(&view.health);
        if let (Some(peers), Some(_)) = (&state.peers, view.by_lease) {
            let owns = view.standings.values().any(|it| matches!(it, Standing::Owner { .. }));
            peers.leave_out(owns.then(|| plan::unready(&view.config, &view.health)));
        }
        let last = Last { view: &state.view, desired: &state.desired };
        let desired = plan::replan(&view, self.has_planned.then_some(last));
        self.has_planned = true;
        let mut failures: Vec<String> = self.whole_programs.refused.iter().cloned().collect();

        if self.election.moves() {
            let config = Arc::clone(&state.config);
            self.addresses.take_over(Box::new(move |link, address| {
                config.interface_of(address).is_some_and(|name| name == link)
                    && config.vips.contains(address)
            }));
        }
        let expire = desired.dataplane.addresses_expire;
        self.addresses.limit(state.driver.unavailable.is_some() || expire);
        let uplinks: Vec<_> = state.config.interfaces().collect();
        failures.extend(self.parameters.ask_by_the_links_address(&uplinks));
        // Build: the address before anybody is told to come here. Of thousands only what needs it: they take the
        // kernel seconds, and balanced ports do without where there are programs.
        let new = desired.addresses.difference(&state.desired.addresses).nth(MANY);
        let urgent = new
            .filter(|_| state.driver.unavailable.is_none())
            .map(|_| plan::unbalanced(&desired.addresses, &view.ports));
        let mut built = self.build(&state, urgent.as_ref().unwrap_or(&desired.addresses)).await;
        let state = &mut *state;
        failures.extend(state.proxies.apply(&desired.proxies));
        // Switch.
        let applied = tokio::task::block_in_place(|| state.driver.apply(&desired.dataplane));
        if let (Some(peers), Ok(changes)) = (&state.peers, &applied)
            && (*changes != Default::default()
                || state.desired.dataplane != desired.dataplane
                || !state.failures.is_empty())
            && let Some(world) = state.driver.world(&desired.dataplane, &state.config)
        {
            let awaits_ipv6 = lacks_ipv6 && self.whole_programs.refused.is_none();
            peers.show(World { awaits_ipv6, ..world });
        }
        match applied {
            Ok(changes) => changes.tell(),
            Err(error) => failures.push(format!("{:#}", anyhow::Error::from(error))),
        }
        // Without the fence nothing but this process would end in time what it owns.
        let fenced = state.driver.strength(&state.config.interface).keeps_deadlines()
            || !self.election.needs_fence();
        // Rules balance too. But they hide the client's address, and their connections end with the
        // owner.
        let balances_well = state.driver.unavailable.is_none();
        let balances = !view.ports.is_empty() || !state.config.load_balancers.is_empty();
        self.serves_less = !balances_well && balances;
        self.stand_back(state);
        let linked = |name: &str| view.links.get(name).is_some_and(|it| it.up && it.carrier);
        self.election.set_fit(fenced && !self.leaving, linked);
        self.announcer.apply(&desired.announcements, state.config.announce_interval);
        if urgent.is_some() {
            built.extend(self.build(state, &desired.addresses).await);
        }
        // Remove what is old.
        let retired = self.addresses.retire(&desired.addresses).await;

        state.foreign = foreign(&built);
        state.unserved = self.pages.apply(&state.config);
        let taken = self.vacancy.as_ref().and_then(Vacancy::notice);
        state.aside = taken.or_else(|| self.election.notice());
        state.owners.note(&desired.dataplane.vips);
        // Nobody is told of half a Service, unless the other half does not come.
        let is_whole = !lacks_ipv6 || self.whole_programs.refused.is_some();
        if let Some(cluster) = state.cluster.as_mut().filter(|_| is_whole) {
            cluster.apply(&desired, self.leaving);
        }
        failures.extend(report(built).chain(report(retired)));
        for failure in failures.iter().filter(|failure| !state.failures.contains(failure)) {
            error!("{failure}");
        }
        let targets = plan::targets(&view, &desired.dataplane);
        self.targets.send_if_modified(|aimed| {
            let changed = *aimed != targets;
            *aimed = targets;
            changed
        });
        let first = !state.ready;
        state.ready |= failures.is_empty() && !is_partial;
        if first && state.ready {
            info!(instance = state.config.instance, "ready");
            self.voice.hello().await;
        }
        state.failures = failures;
        tell_all_down(&state.desired, &desired);
        (state.view, state.desired) = (view, desired);
        state.failures.is_empty()
    }
}

/// Says where all backends of a load balancer have gone down, and where some are up again.
fn tell_all_down(before: &Desired, now: &Desired) {
    for (port, frontend) in now.dataplane.frontends.iter() {
        let before = before.dataplane.frontends.get(port).is_some_and(|old| old.all_down);
        let (address, name) = (SocketAddr::new(port.0, port.1), &frontend.name);
        match (before, frontend.all_down) {
            (false, true) => {
                warn!("{name} at {address}: all backends fail their checks, so all are kept");
            }
            (true, false) => info!("{name} at {address}: backends pass their checks again"),
            _ => {}
        }
    }
}

fn foreign(report: &Report) -> Vec<String> {
    let name = |held: &HeldAddress| {
        format!("{} was on {} before, and stays when kube-vip ends", held.address, held.interface)
    };
    report.foreign.iter().map(name).collect()
}

pub(super) fn report(report: Report) -> impl Iterator<Item = String> {
    report.errors.into_iter().map(|error| format!("{:#}", anyhow::Error::from(error)))
}
