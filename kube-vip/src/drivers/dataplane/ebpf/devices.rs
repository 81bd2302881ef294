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
        // The source and target interface for mirroring frames. Both indices are 0 if nothing is mirrored.
        let mirror = desired.mirror.unwrap_or_default();
        let mut contents = Self { mirror, ..Self::default() };
        contents.add_uplinks(desired);
        contents.set_device_flags(desired);
        contents
    }

    /// Adds the planned uplinks. One without an Ethernet header is a tunnel, of which there may be hundreds, so tunnels
    /// are added last, and only while the map `UPLINKS` has room. Leaving one out affects only `kube-vip explain`, not
    /// the programs.
    fn add_uplinks(&mut self, desired: &DataPlane) {
        let (tunnels, ethernet_uplinks): (Vec<_>, Vec<_>) =
            desired.uplinks.values().partition(|uplink| uplink.lacks_ethernet);

        for uplink in ethernet_uplinks {
            self.add_uplink(uplink);
        }
        for tunnel in tunnels {
            if self.uplinks.len() >= MAX_UPLINKS {
                break;
            }
            self.add_uplink(tunnel);
        }
    }

    /// Sets the flags in the map `DEVICES` for the uplinks and the reply devices, which are the other interfaces that
    /// may carry replies to clients.
    fn set_device_flags(&mut self, desired: &DataPlane) {
        for link in desired.uplinks.values().chain(desired.reply_devices.values()) {
            if link.lacks_ethernet {
                self.device(link.index).flags |= NO_ETHERNET;
            }
            // Another uplink, such as a VLAN, is stacked on this interface.
            if link.has_upper_uplink {
                self.device(link.index).flags |= HAS_UPPER_UPLINK;
            }
        }

        for link in desired.reply_devices.values() {
            // A side device is no uplink, but runs the balancer for the clients behind it.
            if is_side_device(link) {
                self.device(link.index).flags |= SIDE_DEVICE;
            }
        }
    }

    /// Adds the MAC addresses of an uplink and its VIPs. If the uplink is a bond or bridge, also adds its ports.
    fn add_uplink(&mut self, uplink: &plan::Uplink) {
        let uplink_entry = Uplink { mac: MacAddress::new(uplink.mac.0), pad: [0; 2] };
        self.uplinks.insert(uplink.index, uplink_entry);

        // If the uplink is itself a macvlan, its VIPs are reached at its MAC address.
        for vip in &uplink.macvlan_vips {
            self.vip_macs.insert(Address::from(*vip), uplink_entry);
        }
        for (vip, mac) in &uplink.virtual_macs {
            let entry = Uplink { mac: MacAddress::new(mac.0), ..uplink_entry };
            self.vip_macs.insert(Address::from(*vip), entry);
        }

        // XDP runs on the ports, so they need the uplink's MAC address too.
        let may_keep_inherited_xdp = uplink.keeps_native;
        let may_use_xdp = uplink.xdp != XdpMode::Tc || may_keep_inherited_xdp;
        for port in &uplink.ports {
            if may_use_xdp {
                self.uplinks.insert(*port, uplink_entry);
            }
            self.devices.insert(*port, Device { bond: uplink.index, flags: 0 });
        }
    }

    fn device(&mut self, ifindex: u32) -> &mut Device {
        self.devices.entry(ifindex).or_default()
    }

    pub(crate) fn write(&self, maps: &mut Maps) -> Result<(), SyncError> {
        maps.mirror
            .set(0, &self.mirror, 0)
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
