//! An agent's first decision, taken from outside the cluster for `kube-vip preflight`.

use std::collections::BTreeSet;

use anyhow::Result;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::services::{Name, Services};
use tokio::time::sleep;

use super::balancer::{Balancer, NO_CLASS, Presence, Presences, State};
use super::filter::Filter;
use super::identity::Identity;
use super::sightings::{Cluster, Scene};
use super::survey::Surveyor;
use super::task::{RETRY_INTERVAL, conclude};
use super::tracker::{Record, Tracker};
use crate::settings::Takeover;

/// What a new agent would conclude, as far as the API server shows it.
pub(crate) struct Foresight {
    /// Also those that compete for no Service.
    pub(crate) balancers: Vec<Presence>,
    pub(crate) services: Services,
    /// Another load balancer takes new Services that have no class.
    pub(crate) needs_class: bool,
    /// It also takes those with these agents' class.
    pub(crate) is_class_taken: bool,
    pub(crate) has_metallb: bool,
    /// The Services whose addresses installed agents hold already.
    pub(crate) held: BTreeSet<Name>,
}

/// Takes an agent's first decision, without probing or writing. Waits until each Lease has shown whether it is alive.
pub(crate) async fn foresee(
    server: &Access,
    identity: &Identity,
    services: Services,
    nodes: Nodes,
) -> Result<Foresight> {
    let mut cluster = Cluster { services, nodes, ..Cluster::default() };
    let mut surveyor = Surveyor::new(server.clone(), identity.clone(), None);

    let mut survey = surveyor.survey(&cluster).await?;
    while Scene::new(identity, &cluster, &survey).awaits_renewal() {
        sleep(RETRY_INTERVAL).await;
        survey = surveyor.survey(&cluster).await?;
    }

    let mut filter = Filter::new(identity.clone());
    let mut tracker = Tracker::default();
    if identity.takeover == Takeover::Requested {
        // Agents would drop within seconds what they no longer see.
        survey.record = Record::default();
    }
    conclude(identity, &mut tracker, &filter, &mut cluster, &survey);

    let mut balancers = Scene::new(identity, &cluster, &survey).sightings();
    add_rivals(&tracker, &mut filter, &mut balancers);

    filter.input = cluster.services;
    filter.held = survey.held;
    filter.judge_all();

    Ok(summarize(identity, filter, balancers))
}

/// Makes the tracked load balancers the filter's rivals, and adds those that were not `sighted` as stopped.
fn add_rivals(tracker: &Tracker, filter: &mut Filter, sighted: &mut Presences) {
    for (balancer, mut presence) in tracker.presences() {
        if !sighted.contains_key(&balancer) {
            presence.state = State::Stopped;
            presence.evidence = "it has served Services before".to_owned();
            sighted.insert(balancer.clone(), presence.clone());
        }
        filter.rivals.insert(balancer, presence);
    }
}

/// Reads the decision off a filter that has judged all Services.
fn summarize(identity: &Identity, filter: Filter, balancers: Presences) -> Foresight {
    let held = filter.input.iter().filter(|(_, service)| filter.holds(service));
    let own_class = &identity.rules.class.name;
    let needs_class = filter.rivals.values().any(|rival| rival.classes.contains(NO_CLASS));
    let is_class_taken = filter.rivals.values().any(|rival| rival.classes.contains(own_class));

    Foresight {
        held: held.map(|(name, _)| name.clone()).collect(),
        has_metallb: balancers.contains_key(&Balancer::Metallb),
        balancers: balancers.into_values().collect(),
        needs_class,
        is_class_taken,
        services: filter.output,
    }
}
