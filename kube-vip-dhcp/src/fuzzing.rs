//! The entry point for fuzzers.

use std::time::Duration;

use crate::{Client, Identity, Options, Reply, Transmit};

const SEPARATOR: &[u8] = b"|||";
const MAX_REPLIES: usize = 16;
const SERVER_MAC: [u8; 6] = [2; 6];

/// Fuzz target: feeds server replies to a DHCPv4 and a DHCPv6 client, and checks that any lease is of the right IP
/// version and not expired. A new reply starts after each `|||` in the input.
pub fn dhcp(bytes: &[u8]) {
    for ipv6 in [false, true] {
        let identity = Identity { ipv6, ..Identity::default() };
        // `probes` turns on address conflict detection. One client runs with it, and the other without.
        let options = Options { probes: ipv6, ..Options::default() };
        let mut now = Duration::ZERO;
        let mut client = Client::new(options, None, now);

        for start in reply_offsets(bytes).take(MAX_REPLIES) {
            now = now.max(client.due());
            if let Some(Transmit::Message(request)) = client.poll(now) {
                assert!(request.encode(&identity).is_some());
            }
            if let Ok(Some(reply)) = Reply::decode(&bytes[start..], SERVER_MAC, &identity) {
                client.receive(reply, now);
            }

            client.expire(now);
            if let Some(lease) = client.lease() {
                assert!(lease.address.is_ipv6() == ipv6 && now < lease.expires_at);
            }
        }
    }
}

/// Where the replies in the fuzzer's input start: at its beginning, and after each separator.
fn reply_offsets(bytes: &[u8]) -> impl Iterator<Item = usize> {
    let windows = bytes.windows(SEPARATOR.len()).enumerate();
    let separators = windows.filter(|(_, window)| *window == SEPARATOR);
    std::iter::once(0).chain(separators.map(|(index, _)| index + SEPARATOR.len()))
}
