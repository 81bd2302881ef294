//! Reads the drop counters of the legacy iptables filter table, which nftables can neither list nor trace.
//!
//! Formats are those of `include/uapi/linux/netfilter_ipv4/ip_tables.h` and its IPv6 counterpart.

use std::ffi::CStr;
use std::fs;
use std::os::fd::AsRawFd as _;

use socket2::{Domain, Socket, Type};

const TABLE: &str = "filter";

/// `IPT_SO_GET_INFO` and `IPT_SO_GET_ENTRIES`, with the sizes of `ipt_getinfo` and `ipt_get_entries`.
const GET_INFO: (i32, usize) = (64, 84);
const GET_ENTRIES: (i32, usize) = (65, 40);

/// The built-in chains, with the offsets of their `hook_entry` in `ipt_getinfo`.
const CHAINS: [(&str, usize); 3] = [("INPUT", 40), ("FORWARD", 44), ("OUTPUT", 48)];

/// `-NF_DROP - 1`.
const DROP: i32 = -1;

/// A rule or policy that drops or rejects packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LegacyDrop {
    pub(crate) chain: String,
    pub(crate) is_conditional: bool,
    pub(crate) packets: u64,
}

/// `None` if the table is not loaded, or changes meanwhile.
pub(crate) fn legacy_drops(v4: bool) -> Option<Vec<LegacyDrop>> {
    let (names, domain, level) = match v4 {
        true => ("/proc/net/ip_tables_names", Domain::IPV4, libc::SOL_IP),
        false => ("/proc/net/ip6_tables_names", Domain::IPV6, libc::SOL_IPV6),
    };
    // A query would load the table.
    fs::read_to_string(names).ok()?.lines().find(|name| *name == TABLE)?;
    let socket = Socket::new(domain, Type::DGRAM, None).ok()?;
    let query = |(option, header): (i32, usize), size: u32| {
        let mut buffer = vec![0_u8; header + size as usize];
        buffer[..TABLE.len()].copy_from_slice(TABLE.as_bytes());
        buffer[32..36].copy_from_slice(&size.to_ne_bytes());
        let (value, mut length) = (buffer.as_mut_ptr().cast(), buffer.len() as libc::socklen_t);
        // SAFETY: the kernel accesses at most `length` bytes, the size of `buffer`.
        let result =
            unsafe { libc::getsockopt(socket.as_raw_fd(), level, option, value, &raw mut length) };
        (result == 0).then_some(buffer)
    };
    let info = query(GET_INFO, 0)?;
    let entries = query(GET_ENTRIES, u32::from_ne_bytes(field(&info, 80)?))?;
    parse(&info, &entries[GET_ENTRIES.1..], v4)
}

fn parse(info: &[u8], entries: &[u8], v4: bool) -> Option<Vec<LegacyDrop>> {
    // The sizes of `ipt_ip` and of `ipt_entry`, which ends with two counters.
    let (conditions, header) = if v4 { (84, 112) } else { (136, 168) };
    let (mut drops, mut chain, mut offset) = (Vec::new(), "", 0);
    while offset < entries.len() {
        let starts_here =
            |(_, at): &(_, _)| field(info, *at) == Some((offset as u32).to_ne_bytes());
        chain = CHAINS.into_iter().find(starts_here).map_or(chain, |(name, _)| name);
        let entry = &entries[offset..];
        let target = usize::from(u16::from_ne_bytes(field(entry, conditions + 4)?));
        let (name, argument) = (text(entry, target + 2)?, target + 32);
        if name == "ERROR" {
            // This entry begins a user's chain.
            chain = text(entry, argument)?;
        } else if name == "REJECT"
            || name.is_empty() && field(entry, argument)? == DROP.to_ne_bytes()
        {
            drops.push(LegacyDrop {
                chain: chain.to_owned(),
                is_conditional: target > header
                    || entry[..conditions].iter().any(|byte| *byte != 0),
                packets: u64::from_ne_bytes(field(entry, header - 16)?),
            });
        }
        offset += usize::from(u16::from_ne_bytes(field(entry, conditions + 6)?)).max(header);
    }
    Some(drops)
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn text(bytes: &[u8], offset: usize) -> Option<&str> {
    CStr::from_bytes_until_nul(bytes.get(offset..)?).ok()?.to_str().ok()
}
