//! Reloads the eBPF programs over the same maps, to add IPv6 support.

use std::sync::Arc;

use tracing::info;

use super::Driver;
use crate::config::Limits;
use crate::drivers::dataplane::ebpf::ipv6::{Loaded, Loading};
use crate::drivers::dataplane::ebpf::kernel::publish_xdp_program;
use crate::drivers::dataplane::ebpf::object::Hook;

impl Driver {
    /// Whether the eBPF programs were loaded without IPv6 support.
    pub fn lacks_ipv6(&self) -> bool {
        self.kernel.as_ref().is_some_and(|kernel| !kernel.limits.ipv6)
    }

    /// Whether the loaded eBPF programs lack IPv6 support, although the caller `needs_ipv6`.
    pub fn lacks(&self, needs_ipv6: bool) -> bool {
        needs_ipv6 && self.lacks_ipv6()
    }

    /// Starts reloading the programs in the background with the same maps, adding IPv6 support if `ipv6` is true. The
    /// attached programs keep running. Returns `None` without eBPF, or if the maps are not pinned.
    pub fn reload(&self, ipv6: bool) -> Option<Loading> {
        let kernel = self.kernel.as_ref()?;
        let limits = Limits { ipv6: ipv6 || kernel.limits.ipv6, ..kernel.limits.clone() };
        let hook = if self.interfaces.uses_xdp() { Hook::Xdp } else { Hook::Tc };
        let flow_tables = &kernel.object.maps.flow_tables;
        Some(Loading::begin(hook, limits, kernel.pins.as_ref()?, Arc::clone(flow_tables)))
    }

    /// Replaces the loaded programs with ones that were reloaded over the same maps, as is done to add IPv6 support.
    /// The old programs stay attached until the next [`apply`](Self::apply) attaches the new ones.
    pub fn take_up(&mut self, Loaded { mut object, limits }: Loaded) {
        let Some(kernel) = &mut self.kernel else { return };
        if let Some(pins) = &kernel.pins {
            // Other instances may call the old XDP program, which is pinned in `pins.maps()`. Point them at the new
            // one.
            publish_xdp_program(&mut object, std::slice::from_ref(pins.maps()), pins);
            object.pin_programs(&limits, pins.maps());
        }

        // Other tasks share these handles, so the new programs must use the same ones.
        let maps = &mut object.maps;
        maps.flow_tables = Arc::clone(&kernel.object.maps.flow_tables);
        maps.traffic = Arc::clone(&kernel.object.maps.traffic);
        maps.handshakes = Arc::clone(&kernel.object.maps.handshakes);

        // Each of these handles is given out only once, and its user keeps the old one. So drop the duplicates.
        maps.events = None;
        // The maps for flow replication.
        maps.travels = None;
        maps.clock = None;
        // Two handles to the flow maps: one for tracking next hops, and one for session affinity.
        maps.records = [None, None];

        kernel.object = *object;
        kernel.limits = limits;
        self.interfaces.forget_attachments();
        info!("reloaded the eBPF programs with IPv6");
    }
}
