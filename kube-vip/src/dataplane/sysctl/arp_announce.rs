//! Which of its addresses the kernel gives when it asks who a neighbour is.

use std::path::Path;

use tracing::info;

use super::parameters::{IPV4, Parameters, name, read};

/// The one that is on the neighbour's network (`arp_announce`, Documentation/networking/ip-sysctl.rst).
const OF_THE_LINK: &str = "2";

impl Parameters {
    /// On a host with several uplinks an answer may leave by another one than its own address is on. Clients ignore
    /// who asks for them by an address of another network, and would never get it. Asking by the address of a macvlan
    /// would give them the wrong MAC address for it. Says what cannot be set.
    pub(crate) fn ask_by_the_links_address(
        &mut self,
        uplinks: &[&String],
        has_macvlans: bool,
    ) -> Option<String> {
        let all = read(&Path::new(IPV4).join("all/arp_announce"));
        if uplinks.len() < 2 && !has_macvlans || all.as_deref() == Some(OF_THE_LINK) {
            return None;
        }
        let paths = uplinks.iter().map(|uplink| Path::new(IPV4).join(uplink).join("arp_announce"));
        for path in paths {
            if read(&path).is_none_or(|value| value == OF_THE_LINK) {
                continue;
            }
            if let Err(error) = self.set(&path, OF_THE_LINK) {
                return Some(format!("{error}, or clients may not get answers"));
            }
            info!("{} is 2 now: this host has VIPs on several links", name(&path));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;
    use crate::testing::namespace::{Peer, in_namespace};

    #[test]
    #[ignore = "needs root"]
    fn only_a_host_with_several_uplinks_needs_it_and_gets_it_back() {
        in_namespace(|| async {
            let _peers = [Peer::new("up0", "far0"), Peer::new("up1", "far1")];
            let (dir, uplinks) = (TempDir::new(), ["up0", "up1"].map(str::to_owned));
            let values = || {
                ["up0", "up1"]
                    .map(|it| read(&Path::new(IPV4).join(it).join("arp_announce")).unwrap())
            };
            let mut parameters = Parameters::new(dir.path(), "a");
            assert_eq!(parameters.ask_by_the_links_address(&[&uplinks[0]], false), None);
            assert_eq!(values(), ["0", "0"]);
            assert_eq!(parameters.ask_by_the_links_address(&uplinks.each_ref(), false), None);
            assert_eq!(values(), ["2", "2"]);
            drop(parameters);
            assert_eq!(Parameters::new(dir.path(), "a").close().len(), 2);
            assert_eq!(values(), ["0", "0"]);
        });
    }
}
