//! Plans VIP announcements: gratuitous ARP, unsolicited NA and routes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::CowSet;

use super::PreviousPlan;
use super::changes::replace_in_set;
use super::routes::{self, Routing};
use super::vips::{self, Vips};
use crate::config::Announce;
use crate::view::{Mac, View};

/// The link-layer and routing announcements that this host should make.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcements {
    /// Gratuitous ARP and unsolicited neighbour advertisements.
    pub link: CowSet<Announcement>,
    /// Interval between link announcements after the first burst.
    pub link_interval: Duration,
    /// BGP and kernel table routes, in those modes.
    pub routing: Option<Routing>,
}

/// A VIP that is announced on a link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Announcement {
    /// Interface index to announce on.
    pub interface: u32,
    /// Hardware address that is announced.
    pub mac: Mac,
    pub address: IpAddr,
}

/// Plans how this host attracts traffic for its VIPs: by gratuitous ARP or neighbour advertisements on its links, and
/// by routes.
pub(super) fn plan(view: &View, vips: &Vips) -> Announcements {
    let link = view.config.vips.addresses().flat_map(|vip| link_announcements(view, vips, vip));
    Announcements {
        link: link.collect(),
        link_interval: view.config.announce_interval,
        routing: routes::plan(view, vips, None),
    }
}

/// Like [`plan`], but starts from the `last` plan and recomputes the link announcements only for the `changed` VIPs.
pub(super) fn replan(
    view: &View,
    vips: &Vips,
    last: &PreviousPlan<'_>,
    changed: &BTreeSet<IpAddr>,
) -> Announcements {
    let mut link = last.desired.announcements.link.clone();
    for vip in changed {
        let before = link_announcements(last.view, &last.desired.dataplane.vips, vip);
        replace_in_set(&mut link, &before, link_announcements(view, vips, vip));
    }

    let routing = routes::plan(view, vips, Some(last));
    Announcements { link, link_interval: view.config.announce_interval, routing }
}

/// The gratuitous ARP or neighbour advertisements to send for a VIP, one for each of its interfaces that is up. There
/// are none unless this host owns the VIP, the VIP is announced on a link rather than by a route, and gratuitous ARP is
/// enabled.
fn link_announcements(view: &View, vips: &Vips, vip: &IpAddr) -> Vec<Announcement> {
    let is_announced_on_link =
        view.config.vips.get(vip).is_some_and(|record| record.announce == Announce::Link);
    if !is_announced_on_link || !vips::is_owned(vips, vip) || !view.config.gratuitous_arp {
        return Vec::new();
    }

    let mut announcements = Vec::new();
    let other_links = vips::other_links(view, vip).map(|(_, link)| link);
    for link in other_links.chain(vips::main_link(view, vip)) {
        // Wait for carrier, or the initial burst would be lost.
        if link.up && link.carrier {
            // A VIP with a macvlan has a MAC address of its own.
            let mac = match view.config.vips.macvlan(vip) {
                Some(macvlan) => Mac(macvlan.mac),
                None => link.mac,
            };
            announcements.push(Announcement { interface: link.index, mac, address: *vip });
        }
    }
    announcements
}
