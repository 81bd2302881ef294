use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::{Name, Time};
use kube_vip_kubernetes::survey::{self, Lease};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::balancer::{Balancer, OtherBalancers, Presence};
use super::filter::Filter;
use super::sightings::{Cluster, SurveyAnalysis};
use super::survey::Survey;
use super::tracker::{SharedRecord, SurveySchedule, Tracker};
use super::*;
use crate::settings::{Takeover, resolve};

const GO_MANIFEST: &str = "";
const UNNAMED: &str = "svc_takeover=false pools_enable=true";
const NAMED: &str = "svc_installation=main pools_enable=true";

const SHARED_LEASE: &str = "kube-system/plndr-svcs-lock";
const ADDRESS: &str = "10.0.0.9";

/// A cluster with the Service `old` at [`ADDRESS`], and `new` without an address. The agent runs on n1.
struct World {
    cluster: Cluster,
    survey: Survey,
}

impl World {
    fn new(manager: &str, annotations: &Value) -> Self {
        let fields = json!({ "f:status": { "f:loadBalancer": { "f:ingress": {} } } });
        let old = json!({
            "metadata": {
                "name": "old", "namespace": "shop", "annotations": annotations,
                "managedFields": [{ "manager": manager, "subresource": "status", "fieldsV1": fields }],
            },
            "spec": { "type": "LoadBalancer" },
            "status": { "loadBalancer": { "ingress": [{ "ip": ADDRESS }] } },
        });
        let new = json!({
            "metadata": { "name": "new", "namespace": "shop" },
            "spec": { "type": "LoadBalancer" },
        });

        Self {
            cluster: Cluster { services: survey::services(&[old, new]), ..Cluster::default() },
            survey: Survey { pods: Some(Vec::new()), ..Survey::default() },
        }
    }

    fn with_go(lease: &str, holder: &str) -> Self {
        let mut world = Self::new("kube-vip", &json!({ "kube-vip.io/vipHost": holder }));
        world.add_lease(lease, holder).snapshot.is_legacy = true;
        world
    }

    /// Adds a Lease that was created long ago, and is being renewed.
    fn add_lease(&mut self, name: &str, holder: &str) -> &mut Lease {
        let created = Some(Time("2020-01-01T00:00:00Z".parse().unwrap()));
        let mut lease = Lease { manager: "kube-vip".to_owned(), created, ..Lease::default() };
        lease.snapshot.record.holder = holder.to_owned();

        let name = LeaseName::new(name, None, "").unwrap();
        let (lease, _) = self.survey.leases.entry(name).or_insert((lease, State::Running));
        lease
    }

    fn add_pod(&mut self, namespace: &str, labels: &Value, container: &Value) {
        let pod = json!({
            "metadata": { "name": "pod", "namespace": namespace, "labels": labels },
            "spec": { "containers": [container] },
        });
        self.survey.pods.get_or_insert_default().extend(pods::recognise(&pod));
    }

    fn filter(&self, settings: &str) -> Filter {
        let all = format!("vip_arp=true svc_enable=true vip_nodename=n1 {settings}");
        let pairs = all.split_whitespace().filter_map(|pair| pair.split_once('='));
        let variables = pairs.map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
        let settings = resolve(&Vec::new(), &variables, None);
        let identity = Identity::new(&settings.manager().unwrap(), &settings.manager_options());
        let identity = identity.unwrap().unwrap();

        let mut filter = Filter::new(identity.clone());
        filter.competitors =
            SurveyAnalysis::new(&identity, &self.cluster, &self.survey).competitors();
        filter.addresses_we_hold = self.survey.addresses_we_hold.clone();
        filter.listed_services = self.cluster.services.clone();
        filter.filter_all_services();
        filter
    }

    fn left(&self, settings: &str) -> String {
        left(&self.filter(settings))
    }
}

fn left(filter: &Filter) -> String {
    let left =
        filter.marked_services.iter().filter(|(_, service)| is_left_to_other_balancer(service));
    left.map(|(name, _)| &*name.name).collect::<Vec<_>>().join(" ")
}

#[test]
fn only_gos_manifest_competes_with_go() {
    for lease in [SHARED_LEASE, "shop/kubevip-old"] {
        let world = World::with_go(lease, "n2");
        assert_eq!(world.left(GO_MANIFEST), "", "{lease}");
        assert_eq!(world.left(UNNAMED), "new old", "{lease}");
        assert_eq!(world.left(NAMED), "new old", "{lease}");
        assert_eq!(world.left("svc_takeover=true"), "new old", "{lease}");
    }
}

#[test]
fn go_on_the_same_node_is_not_being_replaced() {
    assert_eq!(World::with_go(SHARED_LEASE, "n1").left(GO_MANIFEST), "new old");
}

#[test]
fn the_last_lease_of_a_replaced_go_agent_is_only_a_suspicion() {
    let mut world = World::with_go(SHARED_LEASE, "n1");
    for (_, state) in world.survey.leases.values_mut() {
        *state = State::Suspected;
    }
    world.add_lease("shop/kubevip-old", "n2").snapshot.is_legacy = true;
    assert_eq!(world.filter(GO_MANIFEST).competitors[&Balancer::KubeVip].state, State::Suspected);
}

#[test]
fn a_second_trial_leaves_what_has_gone_back_to_go() {
    let mut world = World::new("kube-vip:main", &json!({ "kube-vip.io/vipHost": "n2" }));
    world.add_lease(SHARED_LEASE, "n2").snapshot.is_legacy = true;
    assert_eq!(world.left(NAMED), "new old");
}

#[test]
fn a_class_of_ones_own_does_not_take_gos_lease() {
    let class = "lb_class_name=trial lb_class_only=true";
    let mut world = World::with_go(SHARED_LEASE, "n2");
    assert_eq!(world.filter(class).taken_leases(), TakenLeases { services: true, allocator: true });

    // Go may be down for any time.
    for (_, state) in world.survey.leases.values_mut() {
        *state = State::Stopped;
    }
    assert!(world.filter(class).taken_leases().services);

    let mut world = World::with_go(SHARED_LEASE, "n2");
    // Go serves that class too, so this is a mixed DaemonSet.
    let old = world.cluster.services.get_mut(&Name::new("shop", "old")).unwrap();
    Arc::make_mut(old).class = Some("trial".to_owned());
    assert_eq!(world.filter(class).taken_leases(), TakenLeases::default());
}

#[test]
fn go_for_the_control_plane_is_no_rival() {
    let mut world = World::with_go("kube-system/plndr-cp-lock", "n1");
    let container = json!({ "env": [{ "name": "cp_enable", "value": "true" }] });
    world.add_pod("kube-system", &json!({}), &container);
    assert_eq!(world.left(UNNAMED), "");
}

#[test]
fn go_without_an_election_is_found_by_its_pod() {
    let mut world = World::new("kube-vip", &json!({}));
    world.add_pod(
        "kube-system",
        &json!({}),
        &json!({ "args": ["manager", "--services", "--bgp"] }),
    );
    assert_eq!(world.left(UNNAMED), "new old");
    assert_eq!(world.left(GO_MANIFEST), "");
}

#[test]
fn the_cloud_provider_allocates_only_for_the_unnamed_installation() {
    let mut world = World::new("kube-vip:main", &json!({}));
    world.survey.addresses_we_hold.insert(ADDRESS.parse().unwrap());
    world.add_lease("kube-system/kube-vip-cloud-controller", "pod_1").manager =
        "kube-vip-cloud-provider".to_owned();

    assert_eq!(world.left(NAMED), "new");
    assert_eq!(world.left(UNNAMED), "");
    assert!(!world.filter(UNNAMED).taken_leases().allocator);
    assert!(world.filter(&format!("{UNNAMED} lb_class_only=true")).taken_leases().allocator);
}

#[test]
fn metallb_and_servicelb_keep_their_services_while_they_have_pods() {
    for (manager, labels) in [
        ("controller", json!({ "app": "metallb", "component": "speaker" })),
        ("k3s", json!({ "svccontroller.k3s.cattle.io/svcname": "old" })),
    ] {
        let mut world = World::new(manager, &json!({ "metallb.io/ip-allocated-from-pool": "a" }));
        assert_eq!(world.left(UNNAMED), "", "{manager}");

        world.survey.pods = None;
        assert_eq!(world.left(UNNAMED), "new old", "{manager}");

        world.add_pod("kube-system", &labels, &json!({}));
        assert_eq!(world.left(GO_MANIFEST), "new old", "{manager}");
    }
}

#[test]
fn metallb_with_a_class_takes_no_other_service() {
    let mut world = World::new("kube-vip", &json!({}));
    let labels = json!({ "app": "metallb", "component": "controller" });
    world.add_pod("metallb-system", &labels, &json!({ "args": ["--lb-class=metallb"] }));
    assert_eq!(world.left(UNNAMED), "");
}

#[test]
fn cilium_counts_as_running_unless_its_addresses_are_silent() {
    let mut world = World::new("cilium-operator-lb-ipam", &json!({}));
    assert_eq!(world.left(UNNAMED), "new old");
    assert_eq!(world.left(GO_MANIFEST), "", "it may be the allocator");

    world.survey.probe_results.insert(ADDRESS.parse().unwrap(), State::Stopped);
    assert_eq!(world.left(UNNAMED), "");
}

#[test]
fn the_older_installation_takes_services_without_a_class() {
    let mut world = World::new("kube-vip:main", &json!({}));
    world.add_lease("kube-system/kube-vip-main-lock", "n1");
    world.add_lease("kube-system/kube-vip-second-lock", "n1").created =
        Some(Time("2021-01-01T00:00:00Z".parse().unwrap()));

    assert_eq!(world.left(NAMED), "");
    assert_eq!(world.left("svc_installation=second"), "new old");
}

#[test]
fn a_served_address_stays_when_another_balancer_arrives() {
    let mut filter = World::new("kube-vip", &json!({})).filter(UNNAMED);

    let mut later = World::new("metallb", &json!({}));
    later.survey.probe_results.insert(ADDRESS.parse().unwrap(), State::Running);
    filter.set_services(&later.cluster.services, false);
    filter.competitors = later.filter(UNNAMED).competitors;
    filter.filter_all_services();
    assert_eq!(left(&filter), "new");

    // An agent that restarts learns it from the registry.
    later.survey.addresses_we_hold.insert(ADDRESS.parse().unwrap());
    assert_eq!(later.left(UNNAMED), "");
}

#[test]
fn a_tenant_cannot_keep_the_services_of_others_from_being_served() {
    let mut world = World::with_go("shop/kubevip-old", "n1");
    world.add_lease(SHARED_LEASE, "n2");
    world.add_lease("shop/plndr-svcs-lock", "n1").snapshot.is_legacy = true;
    world.add_pod("shop", &json!({ "app": "metallb", "component": "speaker" }), &json!({}));
    assert_eq!(world.left(UNNAMED), "");

    let mut world = World::new("invented", &json!({}));
    world.add_lease(SHARED_LEASE, "n2");
    assert_eq!(world.left(UNNAMED), "old");
}

#[test]
fn a_stopped_balancer_is_remembered_while_it_has_services() {
    let schedule = SurveySchedule::new(Takeover::Never, 3);
    let start = Instant::now();
    let competitors = World::with_go(SHARED_LEASE, "n2").filter(UNNAMED).competitors;
    let mut annotations = BTreeMap::new();
    SharedRecord::edit(
        &mut annotations,
        &Tracker::default().update(competitors, |_| true, schedule, start),
    );

    let mut restarted = Tracker::default();
    restarted.merge_record(SharedRecord::parse(&annotations), start);
    let later = start + Duration::from_secs(86_400);
    assert_eq!(restarted.update(OtherBalancers::new(), |_| true, schedule, later), []);
    assert_eq!(restarted.balancers()[&Balancer::KubeVip].state, State::Stopped);

    SharedRecord::edit(
        &mut annotations,
        &restarted.update(OtherBalancers::new(), |_| false, schedule, later),
    );
    assert!(restarted.balancers().is_empty() && SharedRecord::parse(&annotations).is_empty());
}

#[test]
fn format_1_of_the_record_is_read() {
    let text = r#" [
        {"balancer": "of-a-later-version", "sightings": 1},
        {"balancer": {"installation": "a"}, "sightings": 7, "name": "A", "state": "running",
         "evidence": "seen", "classes": [""], "hasOurLease": true}
    ]"#;
    let annotations = [("kube-vip.io/other-balancers".to_owned(), text.replace('\n', "\r\n"))];

    let mut tracker = Tracker::default();
    tracker.merge_record(SharedRecord::parse(&annotations.into()), Instant::now());
    let expected = Presence {
        name: "A".to_owned(),
        state: State::Running,
        evidence: "seen".to_owned(),
        classes: [String::new()].into(),
        has_our_lease: true,
    };
    assert_eq!(tracker.balancers(), [(Balancer::Installation("a".to_owned()), expected)].into());
}
