//! Restricts the interfaces that Services may request.

use std::sync::Arc;

use kube_vip_kubernetes::services::Service;

use crate::config::{ServiceCondition, VipInterface};
use crate::settings::Services as ServiceSettings;
use crate::text::quote;

/// Checks the Service's `serviceInterface` annotation against `allowed`. `None` allows any interface.
pub(in super::super) fn check(
    service: &Service,
    allowed: Option<&[String]>,
) -> Result<(), ServiceCondition> {
    match service.annotations.get("serviceInterface").and_then(VipInterface::read) {
        Some(VipInterface::Named(name)) => check_name(&name, allowed),
        // `auto` is restricted to the allowed interfaces when it is resolved.
        _ => Ok(()),
    }
}

/// Fails unless a Service may be announced on the interface `name`. If `allowed` is `None`, any interface is.
pub(in super::super) fn check_name(
    name: &str,
    allowed: Option<&[String]>,
) -> Result<(), ServiceCondition> {
    let Some(allowed) = allowed else { return Ok(()) };
    if allowed.iter().any(|interface| interface == name) {
        return Ok(());
    }

    let why = format!(
        "{} is not an allowed Service interface: expected one of {} (svc_allowed_interfaces)",
        quote(name),
        allowed.join(", ")
    );
    Err(ServiceCondition::new("InterfaceRefused", why))
}

/// Returns the names of the interfaces on which Services may ask to be announced, or `None` if any is allowed.
///
/// An explicit list in the settings comes first. Without one, the limit depends on `svc_allowed_networks`, which
/// implies untrusted tenants. If that is set, Services get only the `uplink` and the default interface for Services.
/// There is no limit if it is unset, or if that default is `auto`.
pub(in super::super) fn allowed(rules: &ServiceSettings, uplink: &str) -> Option<Arc<[String]>> {
    let services_interface = &rules.interface;
    let explicit_list = &rules.interfaces;
    let is_restricted_by_default =
        rules.networks.is_some() && *services_interface != Some(VipInterface::Auto);
    let mut allowed = match explicit_list {
        Some(interfaces) => interfaces.to_vec(),
        None if is_restricted_by_default => vec![uplink.to_owned()],
        None => return None,
    };

    // Also allow the interface that the settings name for all Services, unless it is just the uplink.
    if let Some(VipInterface::Named(name)) = services_interface
        && name != uplink
    {
        allowed.push(name.clone());
    }
    Some(allowed.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::resolve;

    #[test]
    fn services_may_name_only_allowed_interfaces() {
        let networks = ("svc_allowed_networks", "10.0.0.0/8");
        let far = ("vip_servicesinterface", "eth1");
        let auto = ("vip_servicesinterface", "auto");
        let some = ("svc_allowed_interfaces", "eth0, eth2");
        for (settings, annotation, is_allowed) in [
            (&[][..], "eth2", true),
            (&[far], "eth2", true),
            (&[networks], "", true),
            (&[networks], "auto", true),
            (&[networks], "eth0", true),
            (&[networks], "eth2", false),
            (&[networks, far], " eth1 ", true),
            (&[networks, far], "eth2", false),
            (&[networks, auto], "eth2", true),
            (&[some], "eth2", true),
            (&[some], "eth1", false),
            (&[some, networks], "eth2", true),
            // `vip_servicesinterface` is always allowed.
            (&[some, far], "eth1", true),
        ] {
            let usual = [("vip_arp", "true"), ("svc_enable", "true"), ("vip_nodename", "n1")];
            let words = usual.iter().chain(settings).map(|(key, it)| ((*key).into(), (*it).into()));
            let manager = resolve(&Vec::new(), &words.collect(), None).manager().unwrap();
            let allowed = allowed(&manager.services.unwrap(), "eth0");
            let annotations = [("serviceInterface", annotation)].into();
            let service = Service { annotations, ..Service::default() };
            let found = check(&service, allowed.as_deref());
            assert_eq!(found.is_ok(), is_allowed, "{settings:?} {annotation} {found:?}");
        }
    }
}
