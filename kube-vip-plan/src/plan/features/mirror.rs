//! Finds the interfaces of `mirror_dest_interface`.

use kube_vip_common::device;

use super::Feature;
use crate::plan::{Desired, uplinks};
use crate::view::View;

pub(super) struct Planner;

impl Feature for Planner {
    /// Plans traffic mirroring, which copies the packets of one interface to another.
    fn plan(&self, view: &View, desired: &mut Desired) {
        desired.dataplane.mirror = find_source_and_target(view);
    }
}

/// Looks up the indices of the source and target interfaces of traffic mirroring. Returns `None` if mirroring is off,
/// or either interface is missing.
fn find_source_and_target(view: &View) -> Option<device::Mirror> {
    let names = view.config.mirror.as_ref()?;
    let source = uplinks::find_link(view, &names.source)?;
    let target = uplinks::find_link(view, &names.target)?;

    Some(device::Mirror { source: source.index, target: target.index })
}
