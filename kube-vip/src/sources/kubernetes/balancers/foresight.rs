//! An agent's first decision, taken from outside the cluster for `kube-vip preflight`.

use std::collections::BTreeSet;

use anyhow::Result;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::services::{Name, Services};
use tokio::time::sleep;

use super::balancer::{Balancer, NO_CLASS, OtherBalancers, Presence, State};
use super::filter::Filter;
use super::identity::Identity;
use super::sightings::{Cluster, SurveyAnalysis};
use super::survey::Surveyor;
use super::task::{RETRY_INTERVAL, update_tracker};
use super::tracker::{SharedRecord, Tracker};
use crate::settings::Takeover;

/// What a new agent would decide, as far as the API server shows it.
pub(crate) struct BalancerPrediction {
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

/// Predicts which other load balancers a newly installed agent would find, and which Services it would leave to them.
///
/// This takes the same steps as the agent, but neither probes the network nor writes anything. It waits until each
/// Lease has shown whether it is still being renewed.
pub(crate) async fn predict_other_balancers(
    server: &Access,
    identity: &Identity,
    services: Services,
    nodes: Nodes,
) -> Result<BalancerPrediction> {
    let mut cluster = Cluster { services, nodes, ..Cluster::default() };
    let mut surveyor =
        Surveyor::new(server.clone(), identity.clone(), /* links to probe on */ None);

    // Search the cluster for other load balancers (a "survey"), until it is clear which of them are running.
    let mut survey = surveyor.survey(&cluster).await?;
    while SurveyAnalysis::new(identity, &cluster, &survey).has_unconfirmed_balancer() {
        sleep(RETRY_INTERVAL).await;
        survey = surveyor.survey(&cluster).await?;
    }

    // Combine the result with the shared record, in which installed agents list the load balancers that they have seen.
    let mut filter = Filter::new(identity.clone());
    let mut tracker = Tracker::default();
    if identity.takeover == Takeover::Requested {
        // With a takeover, agents forget a load balancer seconds after it has stopped, so the record is ignored.
        survey.shared_record = SharedRecord::default();
    }
    update_tracker(identity, &mut tracker, &filter, &mut cluster, &survey);

    // Competitors are the load balancers that take Services. They include ones that are only in the shared record.
    let mut all_balancers = SurveyAnalysis::new(identity, &cluster, &survey).detected_balancers();
    filter.competitors = tracker.balancers();
    add_unseen_as_stopped(&mut filter.competitors, &mut all_balancers);

    // Decide for each Service whether it is left to another load balancer.
    filter.listed_services = cluster.services;
    filter.addresses_we_hold = survey.addresses_we_hold;
    filter.filter_all_services();

    Ok(summarize(identity, filter, all_balancers))
}

/// Marks each of the `competitors` as stopped if the latest search has not `detected` it. Then copies those entries
/// into `detected`, so that the report lists them too.
fn add_unseen_as_stopped(competitors: &mut OtherBalancers, detected: &mut OtherBalancers) {
    for (balancer, competitor) in competitors {
        if !detected.contains_key(balancer) {
            competitor.state = State::Stopped;
            competitor.evidence = "it has served Services before".to_owned();
            detected.insert(balancer.clone(), competitor.clone());
        }
    }
}

/// Builds the prediction for `kube-vip preflight` from a `filter` that has decided which Services are left to other
/// load balancers. `balancers` are all that were found, whether or not they compete for Services.
fn summarize(identity: &Identity, filter: Filter, balancers: OtherBalancers) -> BalancerPrediction {
    let with_address_we_hold =
        filter.listed_services.iter().filter(|(_, service)| filter.has_address_we_hold(service));
    let own_class = &identity.rules.class.name;
    // If another load balancer takes the Services without a class, a Service needs a class to reach these agents.
    let needs_class =
        filter.competitors.values().any(|competitor| competitor.classes.contains(NO_CLASS));
    let is_class_taken =
        filter.competitors.values().any(|competitor| competitor.classes.contains(own_class));

    BalancerPrediction {
        held: with_address_we_hold.map(|(name, _)| name.clone()).collect(),
        has_metallb: balancers.contains_key(&Balancer::Metallb),
        balancers: balancers.into_values().collect(),
        needs_class,
        is_class_taken,
        // These are all Services, with a mark on those that are left to other load balancers.
        services: filter.marked_services,
    }
}
