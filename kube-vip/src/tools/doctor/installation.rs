//! Checks that are needed only before installation, because a running agent has the results in its status.

use std::sync::Arc;

use super::Subject;
use crate::config::{Limits, ServicePorts};
use crate::drivers::dataplane::{self, Hook, Object};
use crate::linux::capabilities;
use crate::plan::delivery::DeliveryPolicy;
use crate::plan::plan;
use crate::sources::firewall::{self, Balanced};
use crate::status::{Code, Condition, HOST, diagnosis};
use crate::view::View;

/// Checks that this process has the agent's capabilities, and that this kernel's verifier accepts the eBPF programs.
/// Returns a finding if not. The programs are loaded with small maps, and neither attached nor pinned.
pub(super) fn programs(subject: &Subject) -> Option<Condition> {
    if let Err(error) = capabilities::check() {
        return Some(Code::MissingCapability.condition(
            HOST,
            format!("{error:#}"),
            "run this with sudo",
        ));
    }

    let limits =
        Limits { flows: 1024, half_open: 1024, nat: 1024, ipv6: false, ..subject.config.limits };
    let error = Object::load_for(Hook::Tc, &limits, None).err()?;

    let cause = dataplane::explain_load_error(&error);
    let evidence = format!("nftables would balance instead of eBPF: {cause}");
    Some(diagnosis::no_ebpf(evidence, dataplane::remedy().as_deref()))
}

/// A finding for each firewall rule of this host that balanced traffic would bypass. The balanced ports are computed
/// from the configuration, so the agent need not run.
pub(super) fn firewall(subject: &Subject) -> anyhow::Result<Vec<Condition>> {
    let view_at_startup = View::beginning(
        Arc::clone(&subject.config),
        ServicePorts::default(),
        subject.links.clone(),
    );
    let frontends = plan(&view_at_startup).dataplane.frontends;
    let balanced = Balanced { frontends, by_nftables: false };

    let ruleset = firewall::read()?;
    let report = firewall::check(&ruleset, &balanced, &DeliveryPolicy::default());
    Ok(report.warnings.values().map(|text| Code::FirewallRuleBypassed.about(HOST, text)).collect())
}
