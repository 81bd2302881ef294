//! Writes `UPLINKS`, `DEVICES`, `MIRROR` and `VIP_MACS`, which describe the interfaces to the programs.

use std::collections::HashMap;
use std::hash::Hash;

use aya::Pod;
use aya::maps::{self, MapData};
use kube_vip_common::address::{Address, MacAddress};
use kube_vip_common::device::{Device, HAS_UPPER_UPLINK, Mirror, NO_ETHERNET, SIDE_DEVICE};
use kube_vip_common::node::Uplink;

use super::maps::Maps;
use super::sync::SyncError;
use crate::config::XdpMode;
use crate::plan::{self, DataPlane, is_side_device};

/// The size of `UPLINKS`.
const MAX_UPLINKS: usize = 64;

/// The desired contents of the interface maps.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Devices {
    uplinks: HashMap<u32, Uplink>,
    devices: HashMap<u32, Device>,
    vip_macs: HashMap<Address, Uplink>,
    mirror: Mirror,
}

impl Devices {
    /// Computes the contents of the maps that describe this host's interfaces to the programs.
    pub(crate) fn of(desired: &DataPlane) -> Self {
        let mut contents = Self { mirror: desired.mirror.unwrap_or_default(), ..Self::default() };

        // An uplink without an Ethernet header is a tunnel, of which there may be hundreds. Tunnels are added last, and
        // only while `UPLINKS` has room. Leaving one out affects only `kube-vip explain`, not the programs.
        let (tunnels, ethernet): (Vec<_>, Vec<_>) =
            desired.uplinks.values().partition(|uplink| uplink.lacks_ethernet);
        for uplink in ethernet.into_iter().chain(tunnels) {
            if uplink.lacks_ethernet && contents.uplinks.len() >= MAX_UPLINKS {
                break;
            }
            contents.add_uplink(uplink);
        }

        for link in desired.uplinks.values().chain(desired.reply_devices.values()) {
            if link.lacks_ethernet {
                contents.device(link.index).flags |= NO_ETHERNET;
            }
            // Another uplink, such as a VLAN, is stacked on this interface.
            if link.has_upper_uplink {
                contents.device(link.index).flags |= HAS_UPPER_UPLINK;
            }
        }
        for link in desired.reply_devices.values() {
            // A side device is no uplink, but runs the balancer for the clients behind it.
            if is_side_device(link) {
                contents.device(link.index).flags |= SIDE_DEVICE;
            }
        }
        contents
    }

    /// Adds the MAC addresses of an uplink and its VIPs. If the uplink is a bond or bridge, also adds its ports.
    fn add_uplink(&mut self, uplink: &plan::Uplink) {
        let own = Uplink { mac: MacAddress::new(uplink.mac.0), pad: [0; 2] };
        self.uplinks.insert(uplink.index, own);

        for vip in &uplink.macvlan_vips {
            self.vip_macs.insert(Address::from(*vip), own);
        }
        for (vip, mac) in &uplink.virtual_macs {
            let entry = Uplink { mac: MacAddress::new(mac.0), ..own };
            self.vip_macs.insert(Address::from(*vip), entry);
        }

        // XDP runs on the ports, so they need the uplink's MAC address too. An earlier agent's native XDP program may
        // be
        // kept even if the plan asks for TC.
        let may_use_xdp = uplink.xdp != XdpMode::Tc || uplink.keeps_native;
        for port in &uplink.ports {
            if may_use_xdp {
                self.uplinks.insert(*port, own);
            }
            self.devices.insert(*port, Device { bond: uplink.index, flags: 0 });
        }
    }

    fn device(&mut self, ifindex: u32) -> &mut Device {
        self.devices.entry(ifindex).or_default()
    }

    pub(crate) fn write(&self, maps: &mut Maps) -> Result<(), SyncError> {
        maps.mirror
            .set(0, self.mirror, 0)
            .map_err(|source| SyncError::Map { map: "MIRROR", source })?;
        replace(&mut maps.uplinks, "UPLINKS", &self.uplinks)?;
        replace(&mut maps.vip_macs, "VIP_MACS", &self.vip_macs)?;
        replace(&mut maps.devices, "DEVICES", &self.devices)
    }
}

/// Makes a hash map hold exactly `entries`.
pub(crate) fn replace<K: Pod + Eq + Hash, V: Pod>(
    map: &mut maps::HashMap<MapData, K, V>,
    name: &'static str,
    entries: &HashMap<K, V>,
) -> Result<(), SyncError> {
    let error = |source| SyncError::Map { map: name, source };

    let stale: Vec<K> = map.keys().flatten().filter(|key| !entries.contains_key(key)).collect();
    for key in &stale {
        map.remove(key).map_err(error)?;
    }

    for (key, value) in entries {
        map.insert(key, value, 0).map_err(error)?;
    }
    Ok(())
}
