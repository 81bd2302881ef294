//! Creates and removes devices. The instance's device group marks those in use, so that they are found after a crash.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage::{DelLink, GetLink, NewLink, SetLink};
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::{LinkUnspec, LinkWireguard};

use super::userspace;
use crate::linux::netlink::{NetlinkError, Requests, set_ipv4_parameter};
use crate::plan::TunnelDevice;

/// `IPV4_DEVCONF_RP_FILTER` in include/uapi/linux/ip.h.
const RP_FILTER: u16 = 8;

/// Brings up the WireGuard device `name` with this `mtu`, and puts it in the agent's link `group`.
///
/// A missing device is created in the kernel. An existing one must be in that group already, or be a userspace device
/// such as wireguard-go's.
pub(super) async fn set_up(name: &str, group: u32, mtu: u16) -> anyhow::Result<()> {
    let requests = Requests::open()?;
    if if_nametoindex(name).is_err() {
        create(&requests, name, group).await?;
    }

    let index = if_nametoindex(name)?;
    let socket = userspace::socket(name);
    let is_ours = is_in_group(&requests, index, group).await?;
    ensure!(
        is_ours || Path::new(&socket).exists(),
        "another interface has this name; rename the tunnel, or mount {socket} for a userspace device"
    );

    disable_strict_rp_filter(index)?;

    let message =
        LinkUnspec::new_with_ifindex(index).link_group(group).mtu(mtu.into()).up().build();
    Ok(requests.change("bring it up", SetLink(message), 0).await?)
}

/// Turns off strict reverse path filtering on the WireGuard device `index`. It would drop most clients' packets,
/// because the main routing table has no route to them through that device.
///
/// The kernel uses the larger of the device's `rp_filter` and that of `all`. If `all` filters, only loose mode
/// overrides it.
fn disable_strict_rp_filter(index: u32) -> anyhow::Result<()> {
    const OFF: u32 = 0;
    const LOOSE: u32 = 2;

    let is_filtered = fs::read_to_string("/proc/sys/net/ipv4/conf/all/rp_filter")
        .is_ok_and(|value| value.trim() != "0");
    let rp_filter = if is_filtered { LOOSE } else { OFF };
    set_ipv4_parameter(index, RP_FILTER, rp_filter).context("cannot set rp_filter")
}

/// Creates a WireGuard device in the kernel. It is down, and in the link `group`.
async fn create(requests: &Requests, name: &str, group: u32) -> anyhow::Result<()> {
    let message = NewLink(LinkWireguard::new(name).link_group(group).down().build());
    match requests.change("create it", message, NLM_F_CREATE | NLM_F_EXCL).await {
        Err(error) if error.errno() == Some(libc::EOPNOTSUPP) => bail!(
            "the kernel lacks WireGuard; load the module wireguard, or run wireguard-go with {}",
            userspace::socket(name)
        ),
        result => Ok(result?),
    }
}

async fn is_in_group(requests: &Requests, index: u32, group: u32) -> anyhow::Result<bool> {
    let message = GetLink(LinkUnspec::new_with_ifindex(index).build());
    let Some(NewLink(link)) = requests.get("read it", message).await? else { return Ok(false) };
    Ok(link.attributes.contains(&LinkAttribute::Group(group)))
}

/// Deletes a WireGuard device, and with it its routes. A userspace device is only set down and taken out of the agent's
/// link group, because deleting it would end its process.
pub(super) async fn remove(name: &str, device: TunnelDevice) -> Result<(), NetlinkError> {
    const DEFAULT_GROUP: u32 = 0;

    let link = LinkUnspec::new_with_ifindex(device.index);
    let message = if device.is_userspace {
        SetLink(link.link_group(DEFAULT_GROUP).down().build())
    } else {
        DelLink(link.build())
    };

    let action = format!("remove WireGuard tunnel {name}");
    match Requests::open()?.change(&action, message, 0).await {
        Err(error) if error.errno() == Some(libc::ENODEV) => Ok(()),
        result => result,
    }
}
