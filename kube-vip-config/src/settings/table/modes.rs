//! Settings that select how VIPs are announced.

use crate::settings::setting::{Group, number, switch};

pub(super) const MODES: Group = Group {
    title: "VIP announcement",
    about: "Enable one of the first four. With both vip_arp and bgp_enable, the control plane uses ARP, \
     and Services use BGP unless their [pool](pools.md) says otherwise.",
    settings: &[
        switch("vip_arp")
            .flag("arp")
            .key("enableARP")
            .does("Announce each VIP from one node with ARP and NDP"),
        switch("bgp_enable").flag("bgp").key("enableBGP").does("Announce VIPs with BGP"),
        switch("vip_routingtable")
            .flag("table")
            .key("enableRoutingTable")
            .does("Write VIP routes to a kernel table for a routing daemon"),
        switch("vip_wireguard").flag("wireguard").key("enableWireguard").does(
            "Publish VIPs through the tunnels in the Secret `wireguard` of cp_namespace; \
                 implies svc_election and lb_enable",
        ),
        number("vip_arpRate", "3000")
            .key("arpBroadcastRate")
            .does("Gratuitous ARP interval in milliseconds, for 300 addresses at a time; below 500 means 3000"),
    ],
};
