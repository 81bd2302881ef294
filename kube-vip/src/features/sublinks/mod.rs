//! Creates the macvlans of DHCP Services and the VLAN links of `serviceVLAN`.
//!
//! A failure concerns only the Services on that link, so it does not make the agent unready.

mod feature;
mod netlink;
mod rules;

use std::collections::BTreeMap;

use tracing::{debug, warn};

use super::interface::{Registration, register};
use crate::config::LinkGroups;
use crate::linux::netlink::Requests;
use crate::plan::{NetworkPlan, Sublink, SublinkKind};

pub(super) const REGISTRATION: Registration = register::<Sublinks>("sublinks");

/// The links of one instance.
pub(crate) struct Sublinks {
    instance: String,
    groups: LinkGroups,
    /// The index and settings of each link that has been configured.
    configured: BTreeMap<String, (u32, SublinkKind)>,
    errors: BTreeMap<String, String>,
    /// `None` before the first attempt to write the rules.
    rules: Option<Result<(), String>>,
}

impl Sublinks {
    /// Creates the driver without changing the host.
    pub(crate) fn new(instance: &str) -> Self {
        Self {
            instance: instance.to_owned(),
            groups: LinkGroups::of(instance),
            configured: BTreeMap::new(),
            errors: BTreeMap::new(),
            rules: None,
        }
    }

    /// Creates and configures the planned macvlan and VLAN links, and the nftables rules that filter IPv6 on them. A
    /// link that has failed is retried only in an audit, the periodic comparison with the kernel.
    ///
    /// Returns each new error with the name of its link.
    pub(crate) async fn build(
        &mut self,
        plan: &NetworkPlan,
        is_audit: bool,
    ) -> Vec<(String, String)> {
        self.configured.retain(|name, _| plan.links.contains_key(name));
        self.errors.retain(|name, _| plan.links.contains_key(name));

        let is_first_attempt = self.rules.is_none();
        if !plan.links.is_empty() && (is_audit || is_first_attempt) {
            self.ensure_ipv6_rules();
        }

        let mut new_errors = Vec::new();
        for (name, link) in &plan.links {
            let awaits_audit = !is_audit && self.errors.contains_key(name);
            if self.is_configured(name, link) || awaits_audit {
                continue;
            }

            let previous_error = self.errors.remove(name);
            if let Err(error) = self.set_up(name, link).await {
                let error = format!("failed to set up {name}: {error:#}");
                if previous_error.as_ref() != Some(&error) {
                    warn!("{error}");
                    new_errors.push((name.clone(), error.clone()));
                }
                self.errors.insert(name.clone(), error);
            }
        }
        new_errors
    }

    /// Creates the nftables table that filters IPv6 on the links, unless it exists, and keeps the result for the
    /// status.
    fn ensure_ipv6_rules(&mut self) {
        let result = rules::ensure(&self.instance, self.groups)
            .map_err(|error| format!("failed to filter IPv6 on macvlan and VLAN links: {error}"));
        self.rules = Some(result);
    }

    /// Whether the link is up, and is the one that this agent has configured with the planned settings.
    fn is_configured(&self, name: &str, link: &Sublink) -> bool {
        let Some((configured_index, kind)) = self.configured.get(name) else { return false };
        let Some((index, is_up)) = link.found else { return false };
        is_up && index == *configured_index && *kind == link.kind
    }

    /// Creates a macvlan or VLAN link unless the plan has found it on the host, configures it, and notes it as
    /// configured.
    async fn set_up(&mut self, name: &str, link: &Sublink) -> anyhow::Result<()> {
        let requests = Requests::open()?;
        let index = match link.found {
            Some((index, _is_up)) => Some(index),
            None => netlink::create(&requests, name, link, self.groups).await?,
        };

        // `None` means that the link exists but the plan has not seen it yet.
        if let Some(index) = index {
            netlink::configure(&requests, index, &link.kind).await?;
            debug!(link = name, "configured link");
            self.configured.insert(name.to_owned(), (index, link.kind.clone()));
        }
        Ok(())
    }

    /// Adds the missing routes of the VLAN links. The kernel silently deletes a link's routes with its last IPv4
    /// address (`net/ipv4/fib_frontend.c`, `fib_inetaddr_event`), and thus whenever this host gives up a VLAN's VIPs.
    async fn restore_routes(&mut self) {
        let mut failed = Vec::new();
        for (name, (index, kind)) in &self.configured {
            let SublinkKind::Vlan(vlan_id, subnets) = kind else { continue };
            if subnets.is_empty() {
                continue;
            }

            let is_restored = match Requests::open() {
                Ok(requests) => {
                    netlink::add_routes(&requests, *index, *vlan_id, subnets).await.is_ok()
                }
                Err(_) => false,
            };
            if !is_restored {
                failed.push(name.clone());
            }
        }

        // The next call of `build` then configures the failed links again, and reports any error.
        self.configured.retain(|name, _| !failed.contains(name));
    }

    /// Deletes the links that are no longer needed.
    pub(crate) async fn retire(&self, plan: &NetworkPlan) -> anyhow::Result<()> {
        if plan.stale_links.is_empty() {
            return Ok(());
        }
        Ok(netlink::delete(&Requests::open()?, &plan.stale_links, self.groups).await?)
    }

    /// Deletes all links and rules of the instance. Returns whether there were any links.
    pub(crate) async fn clear(&self) -> anyhow::Result<bool> {
        let requests = Requests::open()?;
        let mut found = false;
        for group in self.groups.all() {
            found |= netlink::delete_group(&requests, group).await?;
        }
        rules::remove(&self.instance)?;
        Ok(found)
    }

    /// The current errors, for status output.
    pub(crate) fn errors(&self) -> impl Iterator<Item = &String> {
        let rules_error = self.rules.as_ref().and_then(|result| result.as_ref().err());
        self.errors.values().chain(rules_error)
    }
}
