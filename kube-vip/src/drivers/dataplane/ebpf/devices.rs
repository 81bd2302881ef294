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
use crate::plan::{DataPlane, is_side_device};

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
    pub(crate) fn of(desired: &DataPlane) -> Self {
        let mut all = Self { mirror: desired.mirror.unwrap_or_default(), ..Self::default() };
        // There may be hundreds of tunnels. The programs need no entry for them, only `kube-vip explain` does.
        let (tunnels, ethernet): (Vec<_>, Vec<_>) =
            desired.uplinks.values().partition(|it| it.lacks_ethernet);
        for uplink in ethernet.into_iter().chain(tunnels) {
            if uplink.lacks_ethernet && all.uplinks.len() >= MAX_UPLINKS {
                break;
            }
            let own = Uplink { mac: MacAddress::new(uplink.mac.0), pad: [0; 2] };
            all.uplinks.insert(uplink.index, own);
            all.vip_macs.extend(uplink.macvlan_vips.iter().map(|vip| (Address::from(*vip), own)));
            for (vip, mac) in &uplink.virtual_macs {
                all.vip_macs
                    .insert(Address::from(*vip), Uplink { mac: MacAddress::new(mac.0), ..own });
            }
            for port in &uplink.ports {
                // At TC the balancer never runs on a port.
                if uplink.xdp != XdpMode::Tc || uplink.keeps_native {
                    all.uplinks.insert(*port, own);
                }
                all.devices.insert(*port, Device { bond: uplink.index, flags: 0 });
            }
        }
        for link in desired.uplinks.values().chain(desired.reply_devices.values()) {
            let flags =
                [(link.lacks_ethernet, NO_ETHERNET), (link.has_upper_uplink, HAS_UPPER_UPLINK)];
            for (_, flag) in flags.into_iter().filter(|(is_set, _)| *is_set) {
                all.devices.entry(link.index).or_default().flags |= flag;
            }
        }
        for device in desired.reply_devices.values().filter(|device| is_side_device(device)) {
            all.devices.entry(device.index).or_default().flags |= SIDE_DEVICE;
        }
        all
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

pub(crate) fn replace<K: Pod + Eq + Hash, V: Pod>(
    map: &mut maps::HashMap<MapData, K, V>,
    name: &'static str,
    entries: &HashMap<K, V>,
) -> Result<(), SyncError> {
    let error = |source| SyncError::Map { map: name, source };
    let stale: Vec<K> = map.keys().flatten().filter(|key| !entries.contains_key(key)).collect();
    stale.iter().try_for_each(|key| map.remove(key)).map_err(error)?;
    entries.iter().try_for_each(|(key, value)| map.insert(key, value, 0)).map_err(error)
}
