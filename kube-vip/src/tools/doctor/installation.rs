//! Checks that are needed only before installation, because a running agent has the results in its status.

use std::sync::Arc;

use super::Subject;
use crate::config::{Limits, ServicePorts};
use crate::drivers::dataplane::{self, Hook, Object};
use crate::linux::capabilities;
use crate::linux::netfilter::Filter;
use crate::plan::plan;
use crate::sources::firewall::{Balanced, scan};
use crate::status::{Finding, Topic, diagnosis};
use crate::view::View;

/// Passes the programs through this kernel's verifier, without attaching or pinning them.
pub(super) fn programs(subject: &Subject) -> Option<Finding> {
    if let Err(error) = capabilities::check() {
        return Some(Topic::Capabilities.error(format!("{error:#}"), "run this with sudo"));
    }
    if let Some((missing, fix)) = capabilities::missing_for_ebpf().zip(dataplane::remedy()) {
        return Some(
            Topic::Capabilities
                .warning(format!("nftables would balance instead of eBPF: {missing}"), fix),
        );
    }
    let limits =
        Limits { flows: 1024, half_open: 1024, nat: 1024, ipv6: false, ..subject.config.limits };
    let error = anyhow::Error::from(Object::load_for(Hook::Tc, &limits, None).err()?);
    let fix = "use Linux 5.10 or newer with CONFIG_DEBUG_INFO_BTF, and allow bpf(2) in the security profile";
    Some(Topic::Kernel.warning(format!("nftables would balance instead of eBPF: {error:#}"), fix))
}

pub(super) fn firewall(subject: &Subject) -> anyhow::Result<Vec<Finding>> {
    let view = View::beginning(
        Arc::clone(&subject.config),
        ServicePorts::default(),
        subject.links.clone(),
    );
    let balanced = Balanced { frontends: plan(&view).dataplane.frontends, by_nftables: false };
    Ok(scan(&Filter::open()?, &balanced)?.values().map(|it| diagnosis::from_warning(it)).collect())
}
