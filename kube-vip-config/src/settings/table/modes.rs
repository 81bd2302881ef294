//! How the network learns where the virtual IP is.

use crate::settings::setting::{Group, number, switch};

pub(super) const MODES: Group =
    Group {
        title: "How the network learns of virtual IPs",
        about: "Exactly one of the first four must be on.",
        settings: &[
            switch("vip_arp").flag("arp").key("enableARP").does(
                "One host owns a virtual IP and answers for it, by ARP and neighbour discovery",
            ),
            switch("bgp_enable")
                .flag("bgp")
                .key("enableBGP")
                .does("Hosts announce virtual IPs to routers by BGP"),
            switch("vip_routingtable").flag("table").key("enableRoutingTable").does(
                "Hosts put virtual IPs into a routing table, for a routing daemon to announce",
            ),
            switch("vip_wireguard")
                .flag("wireguard")
                .key("enableWireguard")
                .does("Publish virtual IPs through the tunnels in the Secret `wireguard`"),
            number("vip_arpRate", "3000").key("arpBroadcastRate").does(
                "Milliseconds between two announcements of a virtual IP; less than 500 is 3000",
            ),
        ],
    };
