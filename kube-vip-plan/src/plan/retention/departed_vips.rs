//! Keeps a removed VIP fenced while its owner still answers for it, so that no other program on this host does.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::plan::vips::Vips;
use crate::plan::{DataPlane, Vip};

#[derive(Default)]
pub(super) struct DepartedVips {
    /// The removed addresses that another agent still claims.
    claimed: BTreeSet<IpAddr>,
    /// The VIPs of the last result.
    previous: Vips,
}

impl DepartedVips {
    /// Sets the addresses that have left the configuration, but that another agent still answers for.
    pub(super) fn set_claimed(&mut self, addresses: &BTreeSet<IpAddr>) {
        self.claimed.clone_from(addresses);
    }

    /// Puts a removed VIP back into `plan` while another agent still answers for it (`claimed`). Then remembers the
    /// plan's VIPs for the next call.
    ///
    /// Another program on this host may have the address too, and must not answer for it yet. The data plane blocks
    /// such answers for any VIP that this host does not own.
    pub(super) fn add_to(&mut self, plan: &mut Cow<'_, DataPlane>) {
        for address in &self.claimed {
            // That blocking (the fence) does not apply to routed VIPs, so they need not stay.
            let was_fenced = self.previous.get(address).is_some_and(|vip| !vip.routed);
            if was_fenced && !plan.vips.contains_key(address) {
                let not_owned = Vip::default();
                plan.to_mut().vips.insert(*address, not_owned);
            }
        }

        self.previous = plan.vips.clone();
    }
}
