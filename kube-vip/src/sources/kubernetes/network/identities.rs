//! Keeps DHCP identities unique. A client with another's MAC address or name could take or release its lease.

use std::collections::HashSet;

use kube_vip_dhcp::Identity;
use sha2::{Digest as _, Sha256};

use super::Context;
use crate::config::{DhcpBinding, Macvlan, ServiceCondition};
use crate::text::quote;
use crate::view::Mac;

/// Returns the key under which a DHCP client's lease is recorded: a hash of its identity and `interface`, followed by
/// `.v4` or `.v6`. The key is stored, so the derivation must not change.
pub(super) fn key(identity: &Identity, interface: &str) -> String {
    const HASH_BYTES: usize = 12;

    let digest =
        Sha256::digest(format!("{} {} {interface}", Mac(identity.mac), identity.client_id));
    let hex: String = digest[..HASH_BYTES].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{hex}.v{}", if identity.ipv6 { 6 } else { 4 })
}

/// Derives a MAC address from `seed`, identically on all nodes.
pub(super) fn generate_mac(seed: &str) -> Mac {
    let [a, b, c] = Macvlan::PREFIX;
    let digest = Sha256::digest(seed);
    Mac([a, b, c, digest[0], digest[1], digest[2]])
}

pub(super) fn with_mac(Mac(mac): Mac) -> Identity {
    let [_, _, iaid @ ..] = mac;
    Identity { mac, iaid: u32::from_be_bytes(iaid), ..Identity::default() }
}

pub(super) fn first_label(name: &str) -> &str {
    name.split_once('.').map_or(name, |(label, _)| label)
}

/// The identities that have been given out.
#[derive(Default)]
pub(super) struct Identities {
    macs: HashSet<[u8; 6]>,
    labels: HashSet<String>,
}

/// The requester of a DHCP identity.
#[derive(Clone, Copy)]
pub(super) struct Requester<'a> {
    pub(super) namespace: &'a str,
    /// The macvlan, which Services of several namespaces may share; or empty.
    pub(super) link: &'a str,
    pub(super) context: Context<'a>,
}

impl Requester<'_> {
    /// Returns the active DHCP leases of others, whose MAC address and host name the requester must never reuse. These
    /// are the leases from outside its namespace, which includes those of control planes. A lease on the requester's
    /// own macvlan does not count.
    fn foreign_leases(&self) -> impl Iterator<Item = &DhcpBinding> {
        let bindings = self.context.bindings.into_iter().flat_map(|bindings| bindings.values());
        bindings.filter(|binding| {
            let shares_link = !self.link.is_empty() && binding.link == self.link;
            binding.address.is_some() && binding.namespace != self.namespace && !shares_link
        })
    }
}

impl Identities {
    /// Whether `requester` may use this MAC address: it has not been given out yet, and no DHCP lease from another
    /// namespace has it.
    pub(super) fn is_free(&self, Mac(mac): Mac, requester: Requester<'_>) -> bool {
        !self.macs.contains(&mac) && requester.foreign_leases().all(|lease| lease.mac != mac)
    }

    /// Reserves the host name and MAC address of a DHCP client's `identity`. Fails if either is already in use, or if
    /// `svc_allowed_networks` is set and the MAC address lacks kube-vip's prefix.
    pub(super) fn claim(
        &mut self,
        identity: &Identity,
        requester: Requester<'_>,
    ) -> Result<(), ServiceCondition> {
        let label = first_label(&identity.hostname).to_lowercase();
        if !label.is_empty() && self.is_label_taken(&label, requester) {
            return Err(refused(format!(
                "host name {} belongs to a node, the control plane or another Service; choose \
                 another",
                quote(&label)
            )));
        }

        let mac = Mac(identity.mac);
        if !self.is_free(mac, requester) {
            return Err(refused(format!(
                "MAC address {mac} belongs to another Service; remove kube-vip.io/hwaddr, or \
                 share its macvlanName"
            )));
        }

        let is_restricted = requester.context.rules.networks.is_some();
        if is_restricted && !identity.mac.starts_with(&Macvlan::PREFIX) {
            return Err(refused(format!(
                "MAC address {mac} is not allowed: with svc_allowed_networks, kube-vip.io/hwaddr \
                 must begin with 00:00:6c"
            )));
        }

        self.macs.insert(identity.mac);
        self.labels.insert(label);
        Ok(())
    }

    /// Whether `label`, the first part of a host name, is used by another DHCP client, a node, or another namespace's
    /// lease.
    fn is_label_taken(&self, label: &str, requester: Requester<'_>) -> bool {
        let node_names = requester.context.nodes.keys();
        let leased_names = requester.foreign_leases().map(|lease| &lease.hostname);

        let mut names = self.labels.iter().chain(node_names).chain(leased_names);
        names.any(|name| first_label(name).eq_ignore_ascii_case(label))
    }
}

fn refused(why: String) -> ServiceCondition {
    ServiceCondition::new("DHCPRefused", why)
}
