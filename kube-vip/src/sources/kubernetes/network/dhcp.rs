//! Turns Services' DHCP requests into clients, and leases into addresses.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_dhcp::{Identity, link_local};
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::{Name, Service, Services};

use super::super::addresses::{ips_in_status, join};
use super::super::placement::{common_lease, has_own_election, interface};
use super::identities::{self, Identities, Requester};
use super::request::{self, DhcpRequest};
use super::{Context, ddns};
use crate::config::{
    Announce, Config, DhcpBindings, DhcpClient, Macvlan, Network, Owner, ServiceCondition,
    VipInterface,
};
use crate::view::Mac;

/// All records must fit in the 256 KiB of one object's annotations.
const MAX_CLIENTS: usize = 512;

type ByKey = BTreeMap<String, Arc<DhcpClient>>;
type Annotations = BTreeMap<Name, Vec<(&'static str, String)>>;

pub(super) struct Clients<'a> {
    all: &'a Services,
    context: Context<'a>,
    identities: Identities,
    /// Client groups by macvlan or DNS name. The first Service's annotations apply to the whole group.
    groups: HashMap<String, Group>,
    by_key: ByKey,
    annotations: Annotations,
    /// The Services that have each address in their status.
    services_by_address: OnceCell<HashMap<IpAddr, Vec<&'a Service>>>,
}

/// What a Service has got of the addresses that it requests.
struct Assignment {
    /// The fixed and the leased addresses, in the order of the request.
    addresses: Vec<IpAddr>,
    leased: Vec<IpAddr>,
    /// Why the first missing lease is missing.
    first_error: Option<ServiceCondition>,
}

#[derive(Clone)]
struct Group {
    template: DhcpClient,
    /// The annotated interface, for the keys of the leases. Unlike the default one, it is the same on all nodes.
    interface_key: String,
}

/// The order in which Services get identities, macvlans and quota, before their age counts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Precedence {
    /// Its own annotations describe a recorded lease.
    Holder,
    /// Its namespace has a lease on its macvlan.
    SameNamespace,
    Other,
}

impl<'a> Clients<'a> {
    pub(super) fn new(all: &'a Services, context: Context<'a>) -> Self {
        Self {
            all,
            context,
            identities: Identities::default(),
            groups: HashMap::new(),
            by_key: ByKey::new(),
            annotations: Annotations::new(),
            services_by_address: OnceCell::new(),
        }
    }

    /// Moves the clients, and the annotations to write to their Services, into `network`.
    pub(super) fn finish(self, network: &mut Network) {
        network.dhcp = self.by_key;
        network.annotations = self.annotations;
    }

    /// Ranks a Service for the order in which DHCP identities and quota are handed out. First come those that already
    /// have a lease, then those whose namespace has one on the same macvlan interface.
    pub(super) fn precedence(&self, name: &Name, service: &Service) -> Precedence {
        let Ok(Some(request)) = request::dhcp(name, service) else { return Precedence::Other };
        let Some(bindings) = self.context.bindings else { return Precedence::Other };

        if has_recorded_lease(name, service, &request, bindings) {
            Precedence::Holder
        } else if self.namespace_using_macvlan(&request.link) == Some(&name.namespace) {
            Precedence::SameNamespace
        } else {
            Precedence::Other
        }
    }

    /// Adds the DHCP clients that a Service needs, and rewrites its `loadbalancerIPs` annotation to the addresses that
    /// are available so far.
    ///
    /// Returns `Ok(None)` if all are available, `Ok(Some(warning))` if some are missing, and an error if there is none.
    pub(super) fn add(
        &mut self,
        name: &Name,
        service: &mut Service,
        request: &DhcpRequest,
    ) -> Result<Option<ServiceCondition>, ServiceCondition> {
        // A group consists of the Services that share DHCP clients, because they use the same macvlan or DNS name.
        let group = self.get_or_add_group(name, service, request)?;
        let Assignment { addresses, leased, first_error } =
            self.assign(name, service, request, &group);
        if addresses.is_empty()
            && let Some(error) = first_error
        {
            return Err(error);
        }

        if let Some(macvlan) = &group.template.macvlan {
            self.record_annotations(name, request, macvlan, leased);
        }
        service.annotations.extend([("loadbalancerIPs", join(&addresses).as_str())]);
        Ok(first_error)
    }

    /// Registers the Service with a DHCP client for each lease that it requests. `group` has the settings of the
    /// clients, which several Services may share.
    ///
    /// Returns the Service's fixed addresses, and those that are leased already. If a lease is missing, the result also
    /// says why.
    fn assign(
        &mut self,
        name: &Name,
        service: &Service,
        request: &DhcpRequest,
        group: &Group,
    ) -> Assignment {
        // The wildcard addresses `0.0.0.0` and `::` each request a lease. A DNS name gets one for each of the Service's
        // IP versions, or else for the configured ones.
        let requested = match request.dns_name {
            Some(_) => service.families.or(self.context.dhcp.families).wildcards().collect(),
            None => request.addresses.clone(),
        };

        let mut addresses = Vec::new();
        let mut leased = Vec::new();
        let mut first_error = None;
        for address in requested {
            // A fixed address needs no lease.
            if !address.is_unspecified() {
                addresses.push(address);
                continue;
            }

            let ipv6 = address.is_ipv6();
            // A hint is an address that the Service would like to get from the DHCP server.
            let hint = request.hints.iter().copied().find(|hint| hint.is_ipv6() == ipv6);
            match self.join_client(name, service, group, ipv6, hint) {
                Ok(address) => {
                    addresses.push(address);
                    leased.push(address);
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }
        Assignment { addresses, leased, first_error }
    }

    /// Notes the annotations to write to a Service, so that it gets the same DHCP leases again: its generated MAC
    /// address, and the `leased` addresses.
    fn record_annotations(
        &mut self,
        name: &Name,
        request: &DhcpRequest,
        macvlan: &Macvlan,
        mut leased: Vec<IpAddr>,
    ) {
        // Keep one address per IP version: the leased one, or else the hint that `requestedIP` already has, which must
        // not be lost. The sort is stable, so a leased address stays ahead of a hint.
        leased.extend(&request.hints);
        leased.sort_by_key(IpAddr::is_ipv6);
        leased.dedup_by_key(|address| address.is_ipv6());

        let mut annotations = Vec::new();
        if request.mac.is_none() {
            annotations.push(("hwaddr", Mac(macvlan.mac).to_string()));
        }
        annotations.push(("requestedIP", join(&leased)));
        self.annotations.insert(name.clone(), annotations);
    }

    /// Returns the group of Services that share DHCP clients with this one, because they use the same macvlan interface
    /// or DNS name. The first Service creates the group, and reserves its MAC address and host name.
    ///
    /// Fails if the agent is not in ARP mode, a limit is reached, or the macvlan, MAC address or host name is taken.
    fn get_or_add_group(
        &mut self,
        name: &Name,
        service: &Service,
        request: &DhcpRequest,
    ) -> Result<Group, ServiceCondition> {
        if self.context.rules.announce != Announce::Link {
            let text = "DHCP needs ARP mode, because a leased address belongs to one link; set a \
                        fixed address";
            return Err(ServiceCondition::new("DHCPRefused", text.to_owned()));
        }

        let group_id = match &request.dns_name {
            Some(dns_name) => format!("{}/{dns_name}", name.namespace),
            None => request.link.clone(),
        };
        self.check_macvlan_namespace(&name.namespace, &request.link, &group_id)?;

        if let Some(group) = self.groups.get(&group_id) {
            return Ok(group.clone());
        }

        self.check_limits(&name.namespace)?;
        let identity = self.claim_identity(name, service, request)?;
        let template = self.client_template(name, service, request, identity);
        let group = Group { template, interface_key: annotated_interface(service).to_owned() };
        self.groups.insert(group_id, group.clone());
        Ok(group)
    }

    /// Fails if the macvlan interface `link` has a DHCP lease of another Kubernetes namespace, unless namespaces may
    /// share leases. `display_name` names the interface in the error message.
    fn check_macvlan_namespace(
        &self,
        namespace: &str,
        link: &str,
        display_name: &str,
    ) -> Result<(), ServiceCondition> {
        let is_foreign = self.namespace_using_macvlan(link).is_some_and(|user| user != namespace);
        // `rules.networks` is the setting `svc_allowed_networks`, which implies that tenants do not trust each other.
        let isolates_namespaces = self.context.rules.networks.is_some();

        if is_foreign && isolates_namespaces {
            let text = format!(
                "macvlan {display_name} belongs to another namespace; change kube-vip.io/macvlanName"
            );
            return Err(ServiceCondition::new("DHCPRefused", text));
        }
        Ok(())
    }

    /// Builds the identity that a Service's DHCP client presents to the server, and reserves it against use by other
    /// Services. Its MAC address is the requested one, or else the first free one of those generated from the Service's
    /// UID.
    fn claim_identity(
        &mut self,
        name: &Name,
        service: &Service,
        request: &DhcpRequest,
    ) -> Result<Identity, ServiceCondition> {
        let requester =
            Requester { namespace: &name.namespace, link: &request.link, context: self.context };
        let mac = request.mac.or_else(|| {
            generated_macs(service).find(|mac| self.identities.is_free(*mac, requester))
        });

        let identity = identity(service, request, mac);
        self.identities.claim(&identity, requester)?;
        Ok(identity)
    }

    /// Builds the DHCP client settings that the IPv4 and IPv6 clients of a Service share: the interface, the macvlan if
    /// there is one, and the Kubernetes Lease whose holder runs the client.
    fn client_template(
        &self,
        name: &Name,
        service: &Service,
        request: &DhcpRequest,
        identity: Identity,
    ) -> DhcpClient {
        let Context { rules, dhcp, leases, bindings, .. } = self.context;

        let interface = match interface(rules, service) {
            Some(VipInterface::Named(name)) => Some(name),
            _ => None,
        };
        // An address that is leased for a DNS name is an ordinary VIP, and needs no macvlan.
        let macvlan = match request.dns_name {
            Some(_) => None,
            None => Some(Arc::new(Macvlan {
                name: request.link.clone(),
                mac: identity.mac,
                rp_filter: request.rp_filter,
            })),
        };

        // The `leaseName` annotation is not used here, because it is validated only once the Service has an address.
        let election_lease = if has_own_election(rules, service) {
            Some(LeaseName::of_service(name))
        } else {
            shared_lease_for_mac(leases, &identity)
        };

        DhcpClient {
            interface,
            macvlan,
            lease: election_lease,
            identity,
            attempts: dhcp.attempts,
            // The client must wait until the recorded DHCP leases (`bindings`) have been read.
            is_admitted: bindings.is_some(),
            ..DhcpClient::default()
        }
    }

    /// Returns the namespace whose Service has an active DHCP lease on the macvlan interface `link`. An empty `link`
    /// means that there is no macvlan.
    fn namespace_using_macvlan(&self, link: &str) -> Option<&'a str> {
        if link.is_empty() {
            return None;
        }

        let bindings = self.context.bindings?;
        let active =
            bindings.values().find(|binding| binding.address.is_some() && binding.link == link)?;
        Some(&active.namespace)
    }

    /// Fails if one more DHCP client would exceed the limit of the cluster or of `namespace`.
    fn check_limits(&self, namespace: &str) -> Result<(), ServiceCondition> {
        if self.by_key.len() >= MAX_CLIENTS {
            let why = format!("the cluster has reached its limit of {MAX_CLIENTS} DHCP leases");
            return Err(too_many_clients(&why));
        }

        let limit = self.context.rules.dhcp_limit;
        let used = self.by_key.values().filter(|client| client.namespace() == namespace).count();
        if used >= limit {
            let why = format!(
                "namespace {namespace} has reached its limit of {limit} DHCP leases \
                 (svc_dhcp_limit)"
            );
            return Err(too_many_clients(&why));
        }
        Ok(())
    }

    /// Registers the Service with the DHCP client for one IP version, and creates that client if it is new. `group` has
    /// the client's settings, which several Services may share. `hint` is the address to ask the server for.
    ///
    /// Returns the leased address, or a pending condition if there is none yet.
    fn join_client(
        &mut self,
        name: &Name,
        service: &Service,
        group: &Group,
        ipv6: bool,
        hint: Option<IpAddr>,
    ) -> Result<IpAddr, ServiceCondition> {
        let identity = Identity { ipv6, ..group.template.identity.clone() };
        let key = identities::key(&identity, &group.interface_key);

        let mut new_client = DhcpClient { identity, hint, ..group.template.clone() };
        let is_new_client = !self.by_key.contains_key(&key);
        if is_new_client {
            self.check_limits(&name.namespace)?;
            // A new client continues with the recorded lease (its `binding`), or else with the address in the Service's
            // status.
            let binding = self.context.bindings.and_then(|bindings| bindings.get(&key));
            new_client.address = match binding {
                Some(binding) => binding.address,
                None => self.inherited_address(service, &new_client),
            };
        }

        let client = Arc::make_mut(self.by_key.entry(key).or_insert_with(|| Arc::new(new_client)));
        client.services.push((name.clone(), Arc::clone(&service.uid)));

        client.address.ok_or_else(|| {
            let text = format!("waiting for a DHCPv{} lease", if ipv6 { 6 } else { 4 });
            ServiceCondition { reason: "DHCPPending", text, waits: true }
        })
    }

    /// Returns the address in the Service's status, if its DHCP `client` may treat that as leased although no lease is
    /// recorded, as after a migration from Go kube-vip.
    ///
    /// Tenants cannot write a status, but by sharing another Service's address they can get that address into their own
    /// status. So the address is inherited only if all Services with that address use the same DHCP client.
    fn inherited_address(&self, service: &Service, client: &DhcpClient) -> Option<IpAddr> {
        let mut status_addresses = ips_in_status(service);
        let address = status_addresses.find(|address| address.is_ipv6() == client.identity.ipv6)?;

        // A Service with a macvlan may also have fixed addresses. Only a leased one is in its `requestedIP` annotation,
        // which `client.hint` holds.
        let is_leased = client.macvlan.is_none() || client.hint == Some(address);
        if !is_leased {
            return None;
        }

        self.is_exclusive_to_client(address, service, client).then_some(address)
    }

    /// Whether every Service that has `address` in its status uses the same DHCP `client` as `service`. Services share
    /// a client if they name the same macvlan interface, or the same DNS name.
    fn is_exclusive_to_client(
        &self,
        address: IpAddr,
        service: &Service,
        client: &DhcpClient,
    ) -> bool {
        // Without a macvlan, the `loadbalancerIPs` annotation holds the DNS name.
        let annotation = if client.macvlan.is_some() { "macvlanName" } else { "loadbalancerIPs" };
        let own_value = service.annotations.get(annotation);

        let by_address = self.services_by_address.get_or_init(|| by_status_address(self.all));
        let Some(users) = by_address.get(&address) else { return false };
        users.iter().all(|user| {
            let shares_client =
                own_value.is_some() && user.annotations.get(annotation) == own_value;
            user.uid == service.uid || shares_client
        })
    }
}

fn by_status_address(services: &Services) -> HashMap<IpAddr, Vec<&Service>> {
    let mut by_address: HashMap<IpAddr, Vec<&Service>> = HashMap::new();
    for service in services.values() {
        for address in ips_in_status(service) {
            by_address.entry(address).or_default().push(service);
        }
    }
    by_address
}

/// Whether `bindings`, the recorded DHCP leases, has an IPv4 or IPv6 lease for this Service: one with the identity,
/// namespace, macvlan and host name that follow from its own annotations.
fn has_recorded_lease(
    name: &Name,
    service: &Service,
    request: &DhcpRequest,
    bindings: &DhcpBindings,
) -> bool {
    // A lease's key depends on the interface and on the client's identity.
    let vlan = request::vlan(service);
    let interface = match &vlan {
        Ok(Some((vlan_interface, _))) => vlan_interface,
        // The Service has no VLAN annotation, or an invalid one.
        _ => annotated_interface(service),
    };
    let mac = request.mac.or_else(|| generated_macs(service).next());
    let identity = identity(service, request, mac);

    for ipv6 in [false, true] {
        let key = identities::key(&Identity { ipv6, ..identity.clone() }, interface);
        if let Some(binding) = bindings.get(&key)
            && binding.namespace == *name.namespace
            && binding.link == request.link
            && binding.hostname == identities::first_label(&identity.hostname)
        {
            return true;
        }
    }
    false
}

/// Builds the error for a Service that exceeds a limit on DHCP clients. The remedy is to share a client with others.
fn too_many_clients(why: &str) -> ServiceCondition {
    ServiceCondition::new("TooMany", format!("{why}; share one with kube-vip.io/macvlanName"))
}

fn generated_macs(service: &Service) -> impl Iterator<Item = Mac> {
    const CANDIDATES: u32 = 16;
    (0..CANDIDATES).map(|round| identities::generate_mac(&format!("{} {round}", service.uid)))
}

/// Builds the identity that a Service's DHCP client presents to the server. `mac` is ignored if the lease is for a DNS
/// name, from which the whole identity is then derived.
fn identity(service: &Service, request: &DhcpRequest, mac: Option<Mac>) -> Identity {
    if let Some(dns_name) = &request.dns_name {
        return ddns::identity(dns_name);
    }

    Identity {
        client_id: request.client_id.clone(),
        hostname: request.hostname.clone(),
        ddns: service.annotations.is_on("ddns"),
        broadcast: service.annotations.is_on("dhcp-broadcast"),
        ..identities::with_mac(mac.unwrap_or_default())
    }
}

fn annotated_interface(service: &Service) -> &str {
    service.annotations.get("serviceInterface").unwrap_or_default().trim()
}

/// Assigns each VIP from DHCP to the interface and macvlan of its client.
///
/// A MAC address can be on only one node, so all VIPs and DHCP clients that use it are put under the same Kubernetes
/// Lease. `shared_leases` are the Leases that all Services share.
pub(super) fn place(
    network: &mut Network,
    config: &mut Config,
    shared_leases: &[Option<LeaseName>],
) {
    let mut lease_by_mac = HashMap::new();
    for client in network.dhcp.values() {
        let Some(address) = served_address(client, config) else { continue };

        config.vips.update(&address, |vip| {
            vip.macvlan.clone_from(&client.macvlan);
            vip.interface = client.interface.clone().map(VipInterface::Named);
            move_to_lease_of_mac(
                &mut vip.owner,
                &client.identity,
                shared_leases,
                &mut lease_by_mac,
            );
        });
    }

    for client in network.dhcp.values_mut() {
        if let Some(lease) = lease_by_mac.get(&client.identity.mac) {
            Arc::make_mut(client).lease.clone_from(lease);
        }
    }
}

/// Puts a VIP from DHCP under the same Kubernetes Lease as all other VIPs with its MAC address, which is in `identity`.
/// Does nothing if the VIP's `owner` is not elected by a Lease.
///
/// The first VIP of each MAC address chooses the Lease, and stores it in `lease_by_mac`. `None` stands for the default
/// Lease.
fn move_to_lease_of_mac(
    owner: &mut Owner,
    identity: &Identity,
    shared_leases: &[Option<LeaseName>],
    lease_by_mac: &mut HashMap<[u8; 6], Option<LeaseName>>,
) {
    let Owner::Lease { name: vip_lease, tied: other_leases } = owner else { return };

    // A shared Lease is normally picked by the VIP's IP address. Pick it by the MAC address instead.
    let is_shared = shared_leases.contains(vip_lease);
    let candidate =
        if is_shared { shared_lease_for_mac(shared_leases, identity) } else { vip_lease.clone() };

    let mac_lease = lease_by_mac.entry(identity.mac).or_insert(candidate);
    vip_lease.clone_from(mac_lease);
    // These are the Leases of the other Services at this address. They must not repeat the VIP's own.
    other_leases.retain(|lease| Some(lease) != vip_lease.as_ref());
}

/// Picks one of the Kubernetes `leases` that all Services share, by the MAC address in `identity`.
fn shared_lease_for_mac(leases: &[Option<LeaseName>], identity: &Identity) -> Option<LeaseName> {
    // `common_lease` picks by IP address, so turn the MAC address into one.
    common_lease(leases, &link_local(identity.mac).into())
}

/// Returns the address that a DHCP client has leased, if `config` serves one of the client's Services at that address.
fn served_address(client: &DhcpClient, config: &Config) -> Option<IpAddr> {
    let address = client.address?;
    for (name, _) in &client.services {
        if let Some(service) = config.services.get(name)
            && service.vips.contains(&address)
        {
            return Some(address);
        }
    }
    None
}
