//! Finds the interfaces of `mirror_dest_interface`.

use kube_vip_common::device;

use super::Feature;
use crate::plan::{Desired, uplinks};
use crate::view::View;

pub(super) struct Planner;

impl Feature for Planner {
    fn plan(&self, view: &View, desired: &mut Desired) {
        let index = |name| Some(uplinks::find(view, name)?.index);
        desired.dataplane.mirror = view.config.mirror.as_ref().and_then(|names| {
            Some(device::Mirror { source: index(&names.source)?, target: index(&names.target)? })
        });
    }
}
