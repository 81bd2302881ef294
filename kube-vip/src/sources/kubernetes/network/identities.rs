//! Keeps DHCP identities unique. A client with another's MAC address or name could take or release its lease.

use std::collections::HashSet;

use kube_vip_dhcp::Identity;
use sha2::{Digest as _, Sha256};

use super::Context;
use crate::config::{DhcpBinding, Macvlan, ServiceCondition};
use crate::text::quote;
use crate::view::Mac;

/// The key of a client's record. It is stored, so the derivation must not change.
pub(super) fn key(identity: &Identity, interface: &str) -> String {
    let digest =
        Sha256::digest(format!("{} {} {interface}", Mac(identity.mac), identity.client_id));
    let hex: String = digest[..12].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{hex}.v{}", if identity.ipv6 { 6 } else { 4 })
}

/// Derives a MAC address from `seed`, identically on all nodes.
pub(super) fn generate(seed: &str) -> Mac {
    let ([a, b, c], digest) = (Macvlan::PREFIX, Sha256::digest(seed));
    Mac([a, b, c, digest[0], digest[1], digest[2]])
}

pub(super) fn with_mac(Mac(mac @ [_, _, iaid @ ..]): Mac) -> Identity {
    Identity { mac, iaid: u32::from_be_bytes(iaid), ..Identity::default() }
}

pub(super) fn first_label(name: &str) -> &str {
    name.split_once('.').map_or(name, |it| it.0)
}

/// The identities that have been given out.
#[derive(Default)]
pub(super) struct Identities {
    macs: HashSet<[u8; 6]>,
    labels: HashSet<String>,
}

/// The requester of a DHCP identity.
#[derive(Clone, Copy)]
pub(super) struct Applicant<'a> {
    pub(super) namespace: &'a str,
    /// The macvlan, which Services of several namespaces may share; or empty.
    pub(super) link: &'a str,
    pub(super) context: Context<'a>,
}

impl Applicant<'_> {
    /// The running leases of other namespaces and of control planes. They win over an older Service.
    fn rivals(&self) -> impl Iterator<Item = &DhcpBinding> {
        let all = self.context.bindings.into_iter().flat_map(|it| it.values());
        let is_shared = |it: &DhcpBinding| !self.link.is_empty() && it.link == self.link;
        all.filter(move |it| {
            it.address.is_some() && it.namespace != self.namespace && !is_shared(it)
        })
    }
}

impl Identities {
    pub(super) fn is_free(&self, mac: Mac, applicant: Applicant<'_>) -> bool {
        !self.macs.contains(&mac.0) && applicant.rivals().all(|it| it.mac != mac.0)
    }

    pub(super) fn claim(
        &mut self,
        identity: &Identity,
        applicant: Applicant<'_>,
    ) -> Result<(), ServiceCondition> {
        let Context { rules, nodes, .. } = applicant.context;
        let (mac, label) = (Mac(identity.mac), first_label(&identity.hostname).to_lowercase());
        let mut names =
            self.labels.iter().chain(nodes.keys()).chain(applicant.rivals().map(|it| &it.hostname));
        let problem = if !label.is_empty()
            && names.any(|it| first_label(it).eq_ignore_ascii_case(&label))
        {
            format!(
                "host name {} belongs to a node, the control plane or another Service; choose another",
                quote(&label)
            )
        } else if !self.is_free(mac, applicant) {
            format!(
                "MAC address {mac} belongs to another Service; remove kube-vip.io/hwaddr, or share its macvlanName"
            )
        } else if rules.networks.is_some() && !mac.0.starts_with(&Macvlan::PREFIX) {
            format!(
                "MAC address {mac} is not allowed: with svc_allowed_networks, kube-vip.io/hwaddr must begin with 00:00:6c"
            )
        } else {
            drop(names);
            self.macs.insert(mac.0);
            self.labels.insert(label);
            return Ok(());
        };
        Err(ServiceCondition::new("DHCPRefused", problem))
    }
}
