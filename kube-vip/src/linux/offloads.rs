//! Reads and switches off a device's offloads, by their names in `ethtool -k` (include/uapi/linux/ethtool.h).

use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::{fs, io};

use socket2::{Domain, Socket, Type};

const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GSSET_INFO: u32 = 0x37;
const ETHTOOL_GFEATURES: u32 = 0x3a;
const ETHTOOL_SFEATURES: u32 = 0x3b;
const ETH_SS_FEATURES: u32 = 4;

/// `ETH_GSTRING_LEN`, in words.
const NAME_WORDS: usize = 8;

/// Returns the name of `device`, followed by those of all devices below it, such as a bond's ports.
pub(crate) fn with_lower_devices(device: &str) -> Vec<String> {
    let mut devices = vec![device.to_owned()];
    let Ok(entries) = fs::read_dir(Path::new("/sys/class/net").join(device)) else {
        return devices;
    };

    for entry in entries.flatten() {
        if let Some(lower) = entry.file_name().to_str().and_then(|name| name.strip_prefix("lower_"))
        {
            devices.extend(with_lower_devices(lower));
        }
    }
    devices
}

/// Whether attaching an XDP program would cost `device` its virtio receive offloads, for all of its traffic. `ethtool
/// -k` does not show that loss (Linux `drivers/net/virtio_net.c`, `virtnet_clear_guest_offloads`).
pub(crate) fn are_lost_under_xdp(device: &str) -> bool {
    let device_and_those_below = with_lower_devices(device);
    device_and_those_below.iter().any(|name| has_virtio_receive_offloads(name))
}

/// Whether an interface is a virtio device that has negotiated receive offloads with its hypervisor. It is assumed to
/// have if its features cannot be read.
fn has_virtio_receive_offloads(interface: &str) -> bool {
    /// The bit `VIRTIO_NET_F_GUEST_CSUM`, which all other receive offloads require (virtio 1.2 §5.1.3.1).
    const GUEST_CSUM: usize = 1;

    let device = Path::new("/sys/class/net").join(interface).join("device");
    let is_virtio =
        fs::read_link(device.join("driver")).is_ok_and(|driver| driver.ends_with("virtio_net"));

    // The file has the digit 0 or 1 for each feature bit.
    let features = fs::read(device.join("features")).unwrap_or_default();
    is_virtio && features.get(GUEST_CSUM) != Some(&b'0')
}

/// The position of a feature in ethtool's bitmaps, which consist of 32-bit blocks.
struct FeatureBit {
    block: usize,
    /// The feature's bit within its block.
    mask: u32,
    /// The number of blocks in a bitmap.
    block_count: usize,
}

/// Whether an offload `feature`, named as in `ethtool -k`, is active on `device`.
pub(crate) fn is_on(device: &str, feature: &str) -> io::Result<bool> {
    // The reply has a block for every 32 features, with the words `available`, `requested`, `active` and
    // `never_changed`.
    const WORDS_PER_BLOCK: usize = 4;
    const ACTIVE_WORD: usize = 2;

    let bit = find_feature_bit(device, feature)?;
    let request = [ETHTOOL_GFEATURES, bit.block_count as u32];
    let reply = ethtool(device, &request, WORDS_PER_BLOCK * bit.block_count)?;

    let active = reply[WORDS_PER_BLOCK * bit.block + ACTIVE_WORD];
    Ok(active & bit.mask != 0)
}

/// Turns an offload `feature`, named as in `ethtool -k`, off on `device`. Fails if it is still on afterwards.
pub(crate) fn switch_off(device: &str, feature: &str) -> io::Result<()> {
    let bit = find_feature_bit(device, feature)?;

    // The request has two words for every 32 features: a mask of those to change, and their new values.
    let mut request = vec![ETHTOOL_SFEATURES, bit.block_count as u32];
    for block in 0..bit.block_count {
        let to_change = if block == bit.block { bit.mask } else { 0 };
        let all_off = 0;
        request.extend([to_change, all_off]);
    }
    let reply_words = 0;
    ethtool(device, &request, reply_words)?;

    if is_on(device, feature)? { Err(io::Error::other("the driver keeps it on")) } else { Ok(()) }
}

/// Finds the bit of an offload `feature` in ethtool's bitmaps. That is its position in the kernel's list of feature
/// names, whose order differs between versions.
fn find_feature_bit(device: &str, feature: &str) -> io::Result<FeatureBit> {
    let feature_count = count_features(device)?;

    // Read the names, which have a fixed length and are padded with NUL bytes.
    let request = [ETHTOOL_GSTRINGS, ETH_SS_FEATURES, feature_count];
    let names = ethtool(device, &request, NAME_WORDS * feature_count as usize)?;
    let position = names.chunks(NAME_WORDS).position(|words| {
        let padded_name = words.iter().flat_map(|word| word.to_ne_bytes());
        padded_name.take_while(|byte| *byte != 0).eq(feature.bytes())
    });
    let position = position.ok_or(io::ErrorKind::Unsupported)?;

    Ok(FeatureBit {
        block: position / 32,
        mask: 1 << (position % 32),
        block_count: feature_count.div_ceil(32) as usize,
    })
}

/// Asks ethtool how many offload features the kernel has names for.
fn count_features(device: &str) -> io::Result<u32> {
    // The request selects the list of feature names by a bit in a 64-bit mask, which is passed as two words.
    let bit = 1 << ETH_SS_FEATURES;
    let mask = if cfg!(target_endian = "little") { [bit, 0] } else { [0, bit] };
    let reserved = 0;
    let request = [ETHTOOL_GSSET_INFO, reserved, mask[0], mask[1]];

    // The reply has one word for each selected list, with its length.
    let reply = ethtool(device, &request, 1)?;
    Ok(reply[0])
}

/// Runs the `SIOCETHTOOL` ioctl on `device`. `command` is the start of the request structure, in 32-bit words. Returns
/// the `reply_words` words that the kernel writes after it.
fn ethtool(device: &str, command: &[u32], reply_words: usize) -> io::Result<Vec<u32>> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;

    // The ioctl takes a `struct ifreq` with the device's NUL-terminated name and a pointer to these words.
    let mut words = [command, &vec![0; reply_words]].concat();
    let ifr_ifru = libc::__c_anonymous_ifr_ifru { ifru_data: words.as_mut_ptr().cast() };
    let mut request = libc::ifreq { ifr_name: [0; libc::IFNAMSIZ], ifr_ifru };
    for (character, byte) in request.ifr_name[..libc::IFNAMSIZ - 1].iter_mut().zip(device.bytes()) {
        *character = libc::c_char::from_ne_bytes([byte]);
    }

    // SAFETY: the request and its words outlive the call. Every caller in this module passes enough `reply_words` for
    // the kernel's whole reply. They size it by the kernel's number of offload features, which is constant.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(words.split_off(command.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::namespace::{Peer, in_namespace};

    #[test]
    #[ignore = "needs root"]
    fn one_feature_is_switched_off() {
        in_namespace(|| async {
            let _peer = Peer::new("up0", "far0");
            let states = || ["rx-checksum", "highdma"].map(|name| is_on("up0", name).unwrap());
            assert_eq!(states(), [true, true]);
            switch_off("up0", "rx-checksum").unwrap();
            assert_eq!(states(), [false, true]);
            assert!(!is_on("up0", "rx-lro").unwrap());
            assert!(switch_off("lo", "loopback").is_err(), "a fixed feature");
        });
    }
}
