//! The entry point for fuzzers.

use std::time::Duration;

use crate::{Client, Identity, Options, Reply, Transmit};

/// Fuzz target: feeds server replies to a DHCPv4 and a DHCPv6 client, and checks that any lease is of the right IP
/// version and not expired. A new reply starts after each `|||` in the input.
pub fn dhcp(bytes: &[u8]) {
    let separators = bytes.windows(3).enumerate().filter(|(_, window)| window == b"|||");
    let starts = std::iter::once(0).chain(separators.map(|(index, _)| index + 3)).take(16);

    for ipv6 in [false, true] {
        let identity = Identity { ipv6, ..Identity::default() };
        let options = Options { probes: ipv6, ..Options::default() };
        let mut now = Duration::ZERO;
        let mut client = Client::new(options, None, now);

        for start in starts.clone() {
            now = now.max(client.due());
            if let Some(Transmit::Message(request)) = client.poll(now) {
                assert!(request.encode(&identity).is_some());
            }
            if let Ok(Some(reply)) = Reply::decode(&bytes[start..], [2; 6], &identity) {
                client.receive(reply, now);
            }

            client.expire(now);
            if let Some(lease) = client.lease() {
                assert!(lease.address.is_ipv6() == ipv6 && now < lease.expires_at);
            }
        }
    }
}
