//! Whose the addresses, ports, interfaces and Leases are that Services ask for. Whoever may edit Services in one
//! namespace gets none that somebody else has.
//!
//! What a Service cannot have is taken out of it before anybody else looks, and told in its place.
//!
//! ```text
//!  admission    which addresses Services may have     interfaces   which interfaces they may name
//!  contests     ports that several ask for            leases       which Leases they may name
//!  facts        what the cluster says of all these    taken        who has an address on the link
//! ```

mod admission;
mod cluster_state;
mod in_use;
pub(super) mod interfaces;
mod leases;
mod port_conflicts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::permissions;
use kube_vip_kubernetes::services::{Name, Service, Services as Objects, Slices};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::warn;

use self::admission::{Admission, Estate};
pub(super) use self::cluster_state::Facts;
use self::in_use::Taken;
use self::port_conflicts::{Missed, Wish};
use super::link_addresses::Told;
use super::watches::Following;
use super::{addresses, wireguard};
use crate::config::{self, Config, ServicesByName, Trouble, VipInterface, WireGuard};
use crate::settings::{Manager, Services};
use crate::source::dns::Names;
use crate::source::duplicates::{self, Answers, Questions};
use crate::source::links::Links;

/// For so long an agent waits for what may not be known at all.
const PATIENCE: Duration = Duration::from_secs(1);

/// Rights that are missing for so long are missing: an API server that has just started knows of none.
const RIGHTS: Duration = Duration::from_secs(5);

/// What is known of all that Services may ask for.
pub(super) struct Claims {
    facts: watch::Receiver<Facts>,
    /// Leases that Services name.
    leases: watch::Sender<BTreeSet<LeaseName>>,
    answers: watch::Receiver<Answers>,
    /// Addresses that Services are to get.
    questions: watch::Sender<Questions>,
    state: Mutex<State>,
}

/// What may be known that was not.
pub(super) struct News {
    facts: watch::Receiver<Facts>,
    answers: watch::Receiver<Answers>,
}

#[derive(Default)]
struct State {
    /// Addresses from DHCP.
    leased: BTreeSet<IpAddr>,
    /// What was served last.
    served: ServicesByName,
    /// The answers that judgements go by.
    answers: Answers,
    /// Addresses at which `missed` has changed since they were judged.
    unjudged: Vec<IpAddr>,
    /// Those that nobody serves for the moment.
    missed: BTreeMap<Name, Missed>,
}

/// What a judgement goes by besides.
pub(super) struct Grounds<'a> {
    pub(super) rules: &'a Services,
    pub(super) nodes: &'a Nodes,
    /// Their addresses on further links.
    pub(super) told: &'a Told,
    pub(super) links: &'a Links,
    /// The first uplink.
    pub(super) interface: &'a str,
    /// Virtual IPs of this agent's control plane.
    pub(super) control_plane: &'a [IpAddr],
    /// Where this agent finds the API server.
    pub(super) server: Option<String>,
    pub(super) names: &'a Names,
    /// In WireGuard mode, only the addresses of tunnels can be served.
    pub(super) wireguard: Option<&'a WireGuard>,
}

/// Services with what they may have, and why others have nothing.
pub(super) struct Judged {
    services: Option<Objects>,
    refused: Vec<config::Service>,
    lost: BTreeMap<Name, Vec<Trouble>>,
    /// The interfaces that Services may be on; nothing: any.
    interfaces: Option<Arc<[String]>>,
}

impl Claims {
    /// Begins to follow what there is to know.
    pub(super) fn start(
        server: &Access,
        manager: &Manager,
        nodes: Option<watch::Receiver<Option<Nodes>>>,
    ) -> Self {
        let (leases, named) = watch::channel(BTreeSet::new());
        let services = manager.services.as_ref();
        let namespace = services.and_then(|it| super::lease_name(&it.lease).ok());
        let facts = match namespace {
            Some(lease) => cluster_state::follow(server, lease.namespace, nodes, named),
            None => watch::channel(Facts::default()).1,
        };
        let (questions, asked) = watch::channel(Questions::default());
        let answers = duplicates::follow(asked);
        Self { facts, leases, answers, questions, state: Mutex::default() }
    }

    /// Claims without an API server or a network: the test answers, and sees the questions.
    #[cfg(test)]
    pub(super) fn detached(
        answers: watch::Receiver<Answers>,
    ) -> (Self, watch::Receiver<Questions>) {
        let (facts, leases) = (watch::channel(Facts::default()).1, watch::Sender::default());
        let (questions, asked) = watch::channel(Questions::default());
        (Self { facts, leases, answers, questions, state: Mutex::default() }, asked)
    }

    /// Exempts addresses from conflict detection, because their DHCP clients have done it.
    pub(super) fn set_leased(&self, addresses: BTreeSet<IpAddr>) {
        self.state().leased = addresses;
    }

    pub(super) fn news(&self) -> News {
        News { facts: self.facts.clone(), answers: self.answers.clone() }
    }

    /// Waits until it is known what there is, as far as this agent may know it: the data plane that an agent before this
    /// one has left serves it meanwhile.
    pub(super) async fn listed(&self, server: &Access, following: &mut Following) {
        tokio::select! {
            () = following.listed() => {}
            () = permissions::without_nodes(server, RIGHTS) => warn!(
                "the API server lists no nodes for this agent, as with rights for one namespace: this \
                 node serves Services alone, and Pods on others see it as their client"
            ),
        }
        let _ = timeout(PATIENCE, self.facts().wait_for(|facts| facts.are_whole)).await;
    }

    /// Waits a moment for whose the addresses and Leases are that Services name. Says whether there was anything to wait
    /// for.
    pub(super) async fn answered(&self) -> bool {
        let named = self.leases.borrow().clone();
        let asked = self.questions.borrow().addresses.clone();
        let News { mut facts, mut answers } = self.news();
        let all = async {
            let are_known = |it: &Facts| named.iter().all(|lease| it.makers.contains_key(lease));
            let _ = facts.wait_for(are_known).await;
            let are_known = |it: &Answers| asked.keys().all(|vip| it.contains_key(vip));
            let _ = answers.wait_for(are_known).await;
        };
        let _ = timeout(PATIENCE, all).await;
        !named.is_empty() || !asked.is_empty()
    }

    /// What is known, for whoever waits for news of it.
    pub(super) fn facts(&self) -> watch::Receiver<Facts> {
        self.facts.clone()
    }

    /// Waits until another judgement may come out. Says whether that concerns all Services; otherwise only those at
    /// the addresses that [`Self::take_news`] returns.
    pub(super) async fn changed(&self, News { facts, answers }: &mut News) -> bool {
        let due = self.state().missed.values().map(Missed::end).min();
        tokio::select! {
            Ok(()) = facts.changed() => true,
            Ok(()) = answers.changed() => false,
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => true,
            else => std::future::pending().await,
        }
    }

    /// Goes by the latest answers from now on. Returns the addresses that have to be judged again.
    pub(super) fn take_news(&self) -> Vec<IpAddr> {
        let (mut state, new) = (self.state(), self.answers.borrow().clone());
        let old = std::mem::replace(&mut state.answers, new);
        let mut addresses = std::mem::take(&mut state.unjudged);
        let all = old.keys().chain(state.answers.keys());
        addresses.extend(all.filter(|address| old.get(address) != state.answers.get(address)));
        addresses
    }

    /// Gives each of these Services what it may have. They are all, or all at the addresses that are named `only`; then
    /// none may name another Lease than last time.
    pub(super) fn judge(
        &self,
        services: &Objects,
        slices: &Slices,
        grounds: &Grounds<'_>,
        only: Option<&BTreeSet<IpAddr>>,
    ) -> Judged {
        let Grounds { rules, nodes, told, links, control_plane, names, .. } = *grounds;
        let facts = self.facts.borrow();
        // A node reports the VIP on a device that Go kube-vip has left as its own. The Secret vouches for that address.
        let none = Told::new();
        let estate = Estate {
            nodes,
            told: if grounds.wireguard.is_some() { &none } else { told },
            links,
            control_plane,
            others: &facts.control_planes,
            server: grounds.server.as_deref().and_then(host),
            service_networks: &facts.service_networks,
            services,
            class: &rules.class.name,
        };
        let admission = Admission::new(&estate, rules.networks.as_deref(), &facts.namespaces);
        let interfaces = interfaces::allowed(rules, grounds.interface);
        let (mut leases, answers) = (BTreeSet::new(), self.state().answers.clone());
        let mut taken = Taken::new(rules, services, &answers, (links, grounds.interface));
        taken.exempt.clone_from(&self.state().leased);
        let mut check = |name: &Name, service: &Arc<Service>, vips: &mut Vec<IpAddr>| {
            if let Some(why) = vips.iter().find_map(|vip| admission.refusal(&name.namespace, *vip))
            {
                return Err(Trouble::new("AddressRefused", why));
            }
            grounds.wireguard.map_or(Ok(()), |it| wireguard::check(it, vips.iter()))?;
            interfaces::check(service, interfaces.as_deref())?;
            leases::check(rules, (name, service), &facts.makers, &mut leases)?;
            taken.check(service, vips)
        };
        let (mut wishes, mut refused) = (Vec::new(), Vec::new());
        for (name, service) in services.iter().filter(|(_, it)| is_ours(it, rules)) {
            // What cannot be understood is for others to say.
            let Ok((mut vips, _)) = addresses::of(service, names) else { continue };
            match check(name, service, &mut vips) {
                Ok(service) => {
                    let has_pods = slices.of(name).iter().any(|slice| slice.serves());
                    wishes.push(Wish { name, service, vips, has_pods });
                }
                Err(trouble) => refused.push(left_out(name, service, trouble)),
            }
        }
        match only {
            Some(only) => {
                let asked = &self.questions.borrow().addresses;
                let others = asked.iter().filter(|(address, _)| !only.contains(address));
                taken.keep(others.map(|(address, segment)| (*address, *segment)));
            }
            None => ask(&self.leases, leases),
        }
        ask(&self.questions, taken.questions(nodes, told));
        wishes.sort_by(|one, other| {
            (&one.service.created, one.name).cmp(&(&other.service.created, other.name))
        });
        let mut state = self.state();
        state.missed.retain(|_, it| it.end() > Instant::now());
        let lost = port_conflicts::decide(&mut wishes, &state.missed);
        let is_other = |it: &&Wish<'_>| !Arc::ptr_eq(&it.service, &services[it.name]);
        let changed =
            wishes.iter().filter(is_other).map(|it| (it.name.clone(), Arc::clone(&it.service)));
        let changed: Vec<(Name, Arc<Service>)> = changed.collect();
        let services = (!refused.is_empty() || !changed.is_empty()).then(|| {
            let mut services = services.clone();
            refused.iter().for_each(|it| services.remove(&it.name));
            services.extend(changed);
            services
        });
        Judged { services, refused, lost, interfaces }
    }

    /// Notes what the judgement has come to: who has a port keeps it for a while after its last Pod has gone.
    pub(super) fn note(&self, config: &Config) {
        let mut state = self.state();
        let State { served, missed, unjudged, .. } = &mut *state;
        unjudged.extend(port_conflicts::note(missed, served, &config.services));
        served.clone_from(&config.services);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Judged {
    /// These Services with what they may have.
    pub(super) fn of<'a>(&'a self, all: &'a Objects) -> &'a Objects {
        self.services.as_ref().unwrap_or(all)
    }

    /// Tells what they may not have.
    pub(super) fn tell(self, config: &mut Config) {
        for (name, troubles) in self.lost {
            if let Some(service) = config.services.get_mut(&name) {
                Arc::make_mut(service).troubles.extend(troubles);
            }
        }
        self.refused.into_iter().for_each(|service| config.add_service(service));
        if let Some(allowed) = &self.interfaces {
            config.vips.set_interfaces(|_, interface| match interface {
                VipInterface::Auto => Some(VipInterface::OneOf(Arc::clone(allowed))),
                other => Some(other.clone()),
            });
        }
    }
}

/// Has something else asked, if it is anything else.
fn ask<T: PartialEq>(channel: &watch::Sender<T>, questions: T) {
    channel.send_if_modified(|asked| {
        let changed = *asked != questions;
        *asked = questions;
        changed
    });
}

/// The address of a server, if its URL has one that others reach too.
fn host(url: &str) -> Option<IpAddr> {
    let (_, rest) = url.split_once("://")?;
    let host = rest.split('/').next()?;
    let address = host.parse::<SocketAddr>().map(|it| it.ip()).or_else(|_| host.parse()).ok()?;
    Some(address.to_canonical()).filter(|it| !it.is_loopback())
}

pub(super) fn is_ours(service: &Service, rules: &Services) -> bool {
    rules.class.serves(service.class.as_deref()) && !service.annotations.is_on("ignore")
}

pub(super) fn left_out(name: &Name, service: &Service, trouble: Trouble) -> config::Service {
    config::Service {
        name: name.clone(),
        uid: Arc::clone(&service.uid),
        policy: service.policy,
        vips: Vec::new(),
        ports: Vec::new(),
        last_owner: service.annotations.get("vipHost").map(str::to_owned),
        true_status: addresses::true_status(service),
        troubles: vec![trouble],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_api_server_is_where_its_url_says() {
        for (url, expected) in [
            ("https://10.0.0.9:6443/", Some("10.0.0.9")),
            ("https://[fd00::9]:6443", Some("fd00::9")),
            ("https://10.0.0.9", Some("10.0.0.9")),
            ("https://127.0.0.1:6443", None),
            ("https://api.example:6443", None),
            ("", None),
        ] {
            assert_eq!(host(url).map(|it| it.to_string()).as_deref(), expected, "{url}");
        }
    }
}
