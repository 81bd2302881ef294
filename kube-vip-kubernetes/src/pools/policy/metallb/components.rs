//! Tells from MetalLB's Pods which work is still theirs.
//!
//! Probing the link cannot tell: the fence hides ARP requests for a VIP from a speaker on the same node, and a router
//! accepts one session per node.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::super::listing::{Kind, Listing, Listings, Object};

/// The parts of MetalLB that run, and are not being deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Components {
    /// Nodes with a speaker.
    speakers: BTreeSet<String>,
    has_ready_speaker: bool,
    pub has_controller: bool,
    pub(in super::super) lacks_crds: bool,
}

impl Components {
    /// Finds out whether MetalLB's CRDs are missing, and from its Pods which of its parts run. While the Pods cannot be
    /// listed, the `last` result for them is kept, and without one MetalLB is assumed to run.
    pub(in super::super) fn new(listings: &Listings, last: Option<&Self>) -> Self {
        let lacks_crds = listings.0.get(&Kind::AddressPool) == Some(&Listing::NotInstalled);
        if !listings.is_listed(Kind::Pod) {
            let assumed = Self { has_ready_speaker: true, has_controller: true, ..Self::default() };
            return Self { lacks_crds, ..last.cloned().unwrap_or(assumed) };
        }

        let speakers = || pods(listings, "speaker");
        let speaker_nodes = speakers().filter_map(|pod| pod.content["node"].as_str());
        Self {
            speakers: speaker_nodes.map(str::to_owned).collect(),
            has_ready_speaker: speakers().any(is_ready),
            has_controller: pods(listings, "controller").any(is_ready),
            lacks_crds,
        }
    }

    /// Whether MetalLB may still be announcing addresses on the link, by ARP or NDP. Any speaker Pod may, even an
    /// unready one.
    pub fn holds_link(&self) -> bool {
        // If Pods could never be listed, a ready speaker is assumed, although the set of speakers is empty.
        self.has_ready_speaker || !self.speakers.is_empty()
    }

    /// Whether MetalLB is assumed to be announcing its routes, which is so once any speaker Pod is ready.
    pub fn holds_routes(&self) -> bool {
        self.has_ready_speaker
    }

    /// Whether MetalLB has the BGP sessions of `node`, so that kube-vip must not open them. That is so on all nodes
    /// once any speaker is ready. Before that, it is so on the nodes where a speaker is starting.
    ///
    /// If speakers are starting on several nodes, kube-vip keeps the sessions of the alphabetically last, so that the
    /// routers always have a path.
    pub fn holds_sessions_of(&self, node: &str) -> bool {
        let speaker_nodes = &self.speakers;
        let is_last =
            speaker_nodes.len() > 1 && speaker_nodes.last().is_some_and(|last| last == node);
        let is_any_speaker_ready = self.holds_routes();
        is_any_speaker_ready || (speaker_nodes.contains(node) && !is_last)
    }
}

fn pods<'a>(listings: &'a Listings, component: &'a str) -> impl Iterator<Item = &'a Object> {
    listings.of(Kind::Pod).map(|(_, pod)| pod).filter(move |pod| is_component(pod, component))
}

fn is_ready(pod: &Object) -> bool {
    pod.content["ready"] == true
}

/// Whether a Pod is MetalLB's `speaker` or `controller`. MetalLB's manifests use short label keys,
/// and its Helm chart the `app.kubernetes.io` ones.
fn is_component(pod: &Object, component: &str) -> bool {
    if !has_label(pod, ["component", "app.kubernetes.io/component"], component) {
        return false;
    }
    // Other products in the namespace may have a controller too.
    component == "speaker" || has_label(pod, ["app", "app.kubernetes.io/name"], "metallb")
}

/// Whether the value of either label contains `text`.
fn has_label(pod: &Object, keys: [&str; 2], text: &str) -> bool {
    keys.iter().any(|key| pod.labels.get(*key).is_some_and(|value| value.contains(text)))
}
