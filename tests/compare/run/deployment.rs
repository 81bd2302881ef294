//! Brings one scenario on one side into a state, as kubelets and controllers would.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::eventually;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::addresses::Addresses;
use super::manifests;
use super::side::{Holder, Side};
use crate::plan::sequence::{Family, Node, PodAddress};
use crate::plan::state::{Pod, Role, State};
use crate::record::PodId;

/// The first request after a restart of the API server fails.
pub(super) const API_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Deployment<'a> {
    pub side: &'a Side,
    pub addresses: Addresses,
    /// Where a static address is: with the first Pod, so that policy Local works.
    static_owner: Node,
    static_vips: BTreeSet<IpAddr>,
    pods: Vec<(Pod, JoinSet<()>)>,
    /// By API path, which sorts Services before their EndpointSlices.
    objects: BTreeMap<String, Value>,
}

impl<'a> Deployment<'a> {
    pub(super) fn start(side: &'a Side, round: u16, scenario: u8, state: &State) -> Result<Self> {
        let mut nodes = state.pods.iter().map(|pod| pod.slot.node);
        let static_owner = nodes.find(|node| !side.surroundings.lacks_route(*node));

        let mut deployment = Self {
            side,
            addresses: Addresses { round, scenario, is_routed: side.is_routed },
            static_owner: static_owner.unwrap_or(Node::N1),
            static_vips: BTreeSet::new(),
            pods: Vec::new(),
            objects: BTreeMap::new(),
        };
        deployment.apply(state)?;
        Ok(deployment)
    }

    pub(super) fn apply(&mut self, state: &State) -> Result<()> {
        self.stop_pods(state)?;
        for pod in state.pods.iter().filter(|pod| pod.is_running) {
            if self.pods.iter().all(|(running, _)| running.serial != pod.serial) {
                self.start_pod(*pod)?;
            }
        }

        self.write_objects(state)?;
        if self.side.holder == Holder::Static {
            self.assign_vips(state)?;
        }
        Ok(())
    }

    /// Waits until the Services have their addresses in the status, where kube-proxy reads them.
    pub(super) fn wait_for_status(&self, timeout: Duration) -> Result<()> {
        for (path, object) in &self.objects {
            if object["spec"]["type"] != "LoadBalancer" {
                continue;
            }

            eventually(timeout, "the status of a Service", || {
                let service = self.side.admin().get(path)?;
                let ingress = service["status"]["loadBalancer"]["ingress"].as_array();
                let families = service["spec"]["ipFamilies"].as_array();
                ensure!(ingress.map(Vec::len) == families.map(Vec::len), "{service}");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// After an earlier round's API outage, a kube-proxy may back off for a minute.
    pub(super) fn wait_for_kube_proxies(&self) -> Result<()> {
        let name = self.addresses.service_name(Role::Main);
        self.side.wait_for_kube_proxies(self.side.cluster_address(&name)?)
    }

    fn stop_pods(&mut self, state: &State) -> Result<()> {
        for (pod, server) in self.pods.extract_if(.., |(pod, _)| !state.runs(pod.serial)) {
            drop(server);
            if pod.slot.address != PodAddress::Host {
                let ip = &self.side.node(pod.slot.node).backends_ip;
                for family in Family::ALL {
                    ip.delete_address(self.addresses.pod(pod.slot, family))?;
                }
            }
        }
        Ok(())
    }

    fn start_pod(&mut self, pod: Pod) -> Result<()> {
        let node = self.side.node(pod.slot.node);
        let has_host_network = pod.slot.address == PodAddress::Host;

        let mut listeners = Vec::new();
        for family in Family::ALL {
            let address = self.addresses.pod(pod.slot, family);
            if !has_host_network {
                node.backends_ip.add_address(address)?;
            }
            for number in [0, 1] {
                listeners.push(SocketAddr::new(address, self.addresses.target_port(number)));
            }
        }

        let host = if has_host_network { &node.host } else { node.backends.host() };
        let id = PodId { scenario: self.addresses.scenario, serial: pod.serial };
        self.pods.push((pod, self.side.servers.serve(host, id, &listeners)?));
        Ok(())
    }

    fn write_objects(&mut self, state: &State) -> Result<()> {
        let objects = self.desired_objects(state);
        let admin = self.side.admin();

        for (path, object) in &objects {
            let previous = self.objects.get(path);
            if previous == Some(object) {
                continue;
            }

            // A merge patch is cheaper, but cannot remove a Service's fields.
            let merges = is_status(path) || (previous.is_some() && object["kind"] != "Service");
            eventually(API_TIMEOUT, "writing an object", || {
                if merges { admin.merge(path, object) } else { apply(&admin, object) }
            })?;
        }

        for path in self.objects.keys() {
            if !objects.contains_key(path) && !is_status(path) {
                eventually(API_TIMEOUT, "deleting an object", || admin.delete(path))?;
            }
        }
        self.objects = objects;
        Ok(())
    }

    fn desired_objects(&self, state: &State) -> BTreeMap<String, Value> {
        let mut objects = BTreeMap::new();
        for service in state.services() {
            let object = manifests::service(service, self.addresses);
            let path = manifests::path(&object);

            if self.side.holder == Holder::Static && service.is_load_balancer() {
                let vips = manifests::vips(service, self.addresses);
                let ingress: Vec<Value> = vips.iter().map(|vip| json!({ "ip": vip })).collect();
                let status = json!({ "status": { "loadBalancer": { "ingress": ingress } } });
                objects.insert(format!("{path}/status"), status);
            }
            objects.insert(path, object);

            for family in service.families() {
                let slice = manifests::slice(service, family, self.addresses);
                objects.insert(manifests::path(&slice), slice);
            }
        }
        objects
    }

    fn assign_vips(&mut self, state: &State) -> Result<()> {
        let mut vips = BTreeSet::new();
        for service in state.services().filter(|service| !service.frontends().is_empty()) {
            vips.extend(manifests::vips(service, self.addresses));
        }

        let ip = &self.side.node(self.static_owner).ip;
        for vip in vips.difference(&self.static_vips) {
            ip.add_address(*vip)?;
        }
        for vip in self.static_vips.difference(&vips) {
            ip.delete_address(*vip)?;
        }
        self.static_vips = vips;
        Ok(())
    }
}

fn is_status(path: &str) -> bool {
    path.ends_with("/status")
}

/// Applies an object. If the API server considers a fixed node port taken, it may choose another.
fn apply(admin: &lab::Admin, object: &Value) -> Result<()> {
    let Err(error) = admin.apply(&object.to_string()) else { return Ok(()) };
    if !format!("{error:#}").contains("port is already allocated") {
        return Err(error);
    }

    println!("skipped the fixed node port of {}, which is taken", object["metadata"]["name"]);
    let mut service = object.clone();
    for port in service["spec"]["ports"].as_array_mut().into_iter().flatten() {
        if let Some(port) = port.as_object_mut() {
            port.remove("nodePort");
        }
    }
    admin.apply(&service.to_string())
}
