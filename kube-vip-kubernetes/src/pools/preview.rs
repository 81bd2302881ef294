//! What the allocator would do, for `kube-vip preflight`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Deserialize as _;
use serde_json::Value;

use super::allocation::allocate;
use super::policy::Policy;
use super::service::Service;
use crate::cache::Cached;
use crate::objects;
use crate::services::Name;

/// The result of a first allocation pass.
#[derive(Debug, Default)]
pub struct Preview {
    pub addresses: BTreeMap<Name, Vec<IpAddr>>,
    pub problems: BTreeMap<Name, String>,
}

/// Shows which addresses the allocator would give to the Services in `ours`, without writing
/// anything. `services` are all Services as JSON, and `reserved` addresses are not allocated.
pub fn preview(
    services: &[Value],
    ours: &BTreeSet<Name>,
    policy: &Policy,
    reserved: &BTreeSet<IpAddr>,
) -> Preview {
    let mut all = BTreeMap::new();
    for object in services.iter().filter_map(|json| objects::Service::deserialize(json).ok()) {
        if let Some(service) = Service::read(&object) {
            let name = Service::name(&object);
            // An ignored Service gets no address, but those that it has count as taken.
            let ignored = !ours.contains(&name);
            all.insert(name, Service { ignored, ..service });
        }
    }

    let allocation =
        allocate(all.iter(), policy, |service| !service.ignored, reserved.iter().copied());

    let mut preview = Preview::default();
    for (name, fields) in allocation.updates {
        preview.addresses.insert(name, fields.specified_addresses().collect());
    }
    for (name, problem) in allocation.problems {
        preview.problems.insert(name, problem.to_string());
    }
    preview
}
