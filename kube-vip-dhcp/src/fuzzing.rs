//! The entry point for fuzzers.

use std::time::Duration;

use crate::{Client, Identity, Options, Reply, Transmit};

/// Answers a client of each IP version with these messages, which `|||` separates.
pub fn dhcp(bytes: &[u8]) {
    let ends = bytes.windows(3).enumerate().filter(|(_, it)| it == b"|||");
    let starts = std::iter::once(0).chain(ends.map(|(index, _)| index + 3)).take(16);
    for ipv6 in [false, true] {
        let identity = Identity { ipv6, ..Identity::default() };
        let (options, mut now) = (Options { probes: ipv6, ..Options::default() }, Duration::ZERO);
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
            assert!(
                client.lease().is_none_or(|it| it.address.is_ipv6() == ipv6 && now < it.expires_at)
            );
        }
    }
}
