//! The Kubernetes Services in a configuration, and their warnings.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_types::services::{Ingress, IngressPort, Name};

use super::{Config, LoadBalancer, Protocol, TransportAddr, Vips};

/// The load balancers of all Service ports. Kept outside [`Config`] because endpoints change far more often.
/// Unchanged ports keep the same `Arc`.
pub type ServicePorts = CowMap<TransportAddr, Arc<LoadBalancer>>;

/// Service ports whose backends have changed.
pub type ChangedPorts = [(TransportAddr, Arc<LoadBalancer>)];

pub type ServicesByName = CowMap<Name, Arc<Service>>;

/// A Kubernetes Service that kube-vip is responsible for, even if it cannot be served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    pub name: Name,
    /// Distinguishes a recreated Service from its predecessor.
    pub uid: Arc<str>,
    /// `externalTrafficPolicy`.
    pub policy: Symbol,
    /// Empty while the Service is not served.
    pub vips: Vec<IpAddr>,
    pub ports: Vec<IngressPort>,
    /// The last owner recorded on the Service object; `None` while it is served.
    pub last_owner: Option<String>,
    /// The status to write while the Service is not served: its admitted addresses if it only lacks endpoints, and
    /// otherwise the present status without stale addresses. `None` if no write is needed.
    pub true_status: Option<Vec<Ingress>>,
    pub troubles: Vec<ServiceCondition>,
}

/// A reason why a Service cannot be served as specified.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceCondition {
    /// Machine-readable reason, such as `PortTaken`.
    pub reason: &'static str,
    /// Human-readable message and remedy.
    pub text: String,
    /// The Service is only pending, as is normal after creation, so no warning is logged.
    pub waits: bool,
}

impl Service {
    /// Each of its ports on each of its addresses.
    pub fn sockets(&self) -> impl Iterator<Item = TransportAddr> {
        self.vips.iter().flat_map(|vip| {
            self.ports.iter().filter_map(|port| {
                let mut protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter();
                let protocol =
                    protocols.find(|known| port.protocol.eq_ignore_ascii_case(known.name()))?;
                Some((*vip, port.port, protocol))
            })
        })
    }

    /// Whether this Service is left to another load balancer implementation, or may be once a pending check has ended.
    pub fn is_left(&self) -> bool {
        const REASONS: [&str; 3] =
            ["LeftToOtherBalancer", "OtherBalancerStopped", "AddressPending"];
        let conditions = &self.troubles;
        conditions.iter().any(|condition| REASONS.contains(&condition.reason))
    }
}

impl ServiceCondition {
    /// The reason for a port that is left to the service proxy.
    pub const DELEGATED: &str = "LeftToKubeProxy";

    /// Creates a problem that needs user action.
    pub fn new(reason: &'static str, text: String) -> Self {
        // `waits` would mark a Service that is merely pending, which needs no action.
        Self { reason, text, waits: false }
    }
}

impl Config {
    /// Adds a Service, or replaces the one of its name.
    pub fn add_service(&mut self, service: impl Into<Arc<Service>>) {
        let service = service.into();
        self.services.insert(service.name.clone(), service);
    }

    /// The warnings to log: all notices, and Service problems other than pending states.
    pub fn warnings(&self) -> BTreeSet<String> {
        let about_services = self.services.values().flat_map(service_warnings);
        self.notices.iter().cloned().chain(about_services).collect()
    }

    /// The notices and the warnings about Services that this configuration has, and the earlier one, `before`, did not.
    pub fn warnings_since(&self, before: &Self) -> BTreeSet<String> {
        let mut added = BTreeSet::new();
        for notice in &self.notices {
            if !before.notices.contains(notice) {
                added.insert(notice.clone());
            }
        }

        for change in before.services.changes(&self.services) {
            let Some(new_service) = change.new else { continue };
            let old_warnings: Vec<String> = match change.old {
                Some(old_service) => service_warnings(old_service).collect(),
                None => Vec::new(),
            };
            added.extend(
                service_warnings(new_service).filter(|warning| !old_warnings.contains(warning)),
            );
        }
        added
    }

    /// Removes the VIPs for which `reason_to_skip` returns a reason, and records that reason as a warning. Only a VIP
    /// from a Service, a DNS name or a ConfigMap can be removed.
    ///
    /// Returns the original configuration if any VIP was removed.
    pub fn leave_out(
        &mut self,
        mut reason_to_skip: impl FnMut(&Self, IpAddr) -> Option<String>,
    ) -> Option<Self> {
        // The loop changes `self.services`, so it borrows the Services' names from a copy.
        let services = self.services.clone();

        let mut original = None;
        let mut left_out = BTreeSet::new();
        for (service_name, vip) in removable_vips(&services, &self.vips) {
            let Some(reason) = reason_to_skip(self, vip) else { continue };
            if original.is_none() {
                original = Some(self.clone());
            }

            self.record_left_out(service_name, reason);
            left_out.insert(vip);
        }

        if left_out.is_empty() {
            return None;
        }

        self.remove_vips(&left_out);
        original
    }

    /// Records why a VIP is left out: as a condition of its Service if it has one, and otherwise as a notice.
    fn record_left_out(&mut self, service_name: Option<&Name>, reason: String) {
        if let Some(name) = service_name
            && let Some(service) = self.services.get_mut(name)
        {
            let condition = ServiceCondition::new("NotOnThisNode", reason);
            let conditions = &mut Arc::make_mut(service).troubles;
            conditions.push(condition);
        } else {
            self.notices.push(format!("skipping a VIP: {reason}"));
        }
    }

    /// Removes VIPs from the configuration, its Services and its load balancers, and then the load balancers that are
    /// left without a VIP.
    fn remove_vips(&mut self, removed: &BTreeSet<IpAddr>) {
        for vip in removed {
            self.vips.remove(vip);
        }

        let is_kept = |vip: &IpAddr| !removed.contains(vip);
        for service in self.services.values_mut() {
            // Test first, because `make_mut` copies a Service that other configurations share.
            if !service.vips.iter().all(is_kept) {
                Arc::make_mut(service).vips.retain(is_kept);
            }
        }

        for balancer in &mut self.load_balancers {
            if let Some(vips) = &mut balancer.vips {
                vips.retain(is_kept);
            }
        }

        // A load balancer without a list of its own serves all VIPs, and stays.
        self.load_balancers
            .retain(|balancer| balancer.vips.as_ref().is_none_or(|vips| !vips.is_empty()));
    }
}

/// The VIPs that a host may skip if it cannot serve them, each with the name of its Service. Those from a DNS name or a
/// ConfigMap have no Service.
fn removable_vips<'a>(
    services: &'a ServicesByName,
    vips: &Vips,
) -> Vec<(Option<&'a Name>, IpAddr)> {
    let mut removable = Vec::new();
    for service in services.values() {
        removable.extend(service.vips.iter().map(|vip| (Some(&service.name), *vip)));
    }

    for (address, vip) in vips.iter() {
        let is_from_dns_or_config_map = vip.named;
        if is_from_dns_or_config_map {
            removable.push((None, *address));
        }
    }
    removable
}

/// A warning for each of a Service's conditions, except those that only say that it is pending.
fn service_warnings(service: &Arc<Service>) -> impl Iterator<Item = String> {
    let conditions = service.troubles.iter();
    let problems = conditions.filter(|condition| {
        let is_only_pending = condition.waits;
        !is_only_pending
    });
    problems.map(|condition| format!("Service {}: {}", service.name, condition.text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Vip;

    fn addresses(config: &Config) -> Vec<IpAddr> {
        config.vips.addresses().copied().collect()
    }

    #[test]
    fn only_unservable_addresses_are_removed() {
        let text = "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.9\n\
                    loadBalancers: [{port: 80, bindToVip: true, backends: [{address: 10.0.0.2}]}]\n";
        let mut config = Config::parse(text, "test", "a").unwrap();
        let [one, two, three] =
            ["10.0.0.21", "10.0.0.22", "fd00::21"].map(|it| it.parse().unwrap());
        for (name, vips) in [("both", vec![one, three]), ("other", vec![two])] {
            let mut balancer = config.load_balancers[0].clone();
            balancer.vips = Some(vips.clone());
            config.load_balancers.push(balancer);
            vips.iter().for_each(|vip| config.vips.insert(*vip, Vip::default()));
            let name = Name { namespace: "shop".into(), name: name.into() };
            config.add_service(Arc::new(Service {
                name,
                uid: "".into(),
                policy: Symbol::default(),
                vips,
                ports: Vec::new(),
                last_owner: None,
                true_status: None,
                troubles: Vec::new(),
            }));
        }
        let expected = config.clone();
        assert_eq!(config.leave_out(|_, _| None), None);
        assert_eq!(config, expected);
        let whole =
            config.leave_out(|_, vip| [two, three].contains(&vip).then(|| format!("no {vip}")));
        assert_eq!(whole.as_ref(), Some(&expected));
        assert_eq!(addresses(&config), ["10.0.0.9".parse().unwrap(), one]);
        let warnings = ["Service shop/both: no fd00::21", "Service shop/other: no 10.0.0.22"];
        assert_eq!(config.warnings(), warnings.map(str::to_owned).into());
        assert_eq!(config.warnings_since(&expected), config.warnings());
        assert_eq!(config.warnings_since(&config), BTreeSet::new());
        let left: Vec<_> = config.services.values().map(|it| (&*it.name.name, &it.vips)).collect();
        assert_eq!(left, [("both", &vec![one]), ("other", &Vec::new())]);
        let on: Vec<_> = config.load_balancers.iter().map(|it| it.vips.clone()).collect();
        assert_eq!(on, [None, Some(vec![one])]);
    }

    #[test]
    fn an_unusable_dns_vip_is_dropped_with_a_warning() {
        let text =
            "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.8,10.0.0.9\n";
        let mut config = Config::parse(text, "test", "a").unwrap();
        let [written, named] = addresses(&config)[..] else { panic!("{:?}", config.vips) };
        config.vips.update(&named, |vip| vip.named = true);
        assert!(config.leave_out(|_, vip| Some(format!("{vip} is taken"))).is_some());
        assert_eq!(addresses(&config), [written]);
        assert!(config.warnings().iter().any(|it| it.ends_with("10.0.0.9 is taken")));
    }
}
