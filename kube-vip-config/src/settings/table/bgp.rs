//! Routers that learn of virtual IPs, and the routing table.

use crate::settings::setting::{Group, Kind, Setting, State, number, setting, switch, text};

const BGP_ON: &str = "bgp_enable";
const TABLE_ON: &str = "vip_routingtable";
const NO_ZEBRA: State = State::Needless("routes reach FRR through --table, not through zebra");

/// A number of an autonomous system.
const fn system(name: &'static str) -> Setting {
    setting(name, Kind::Number(0, u32::MAX as i64), "65000")
}

pub(super) const BGP: Group = Group {
    title: "BGP",
    about: "For --bgp: who we are, and the routers to tell.",
    settings: &[
        text("bgp_routerid")
            .flag("bgpRouterID")
            .key("bgpConfig.routerID")
            .does("This host's router ID; its IPv4 address unless said")
            .of(BGP_ON),
        text("bgp_routerinterface")
            .does("Take the router ID from this interface's first address")
            .of(BGP_ON),
        system("bgp_as")
            .flag("localAS")
            .key("bgpConfig.as")
            .does("Number of our autonomous system")
            .of(BGP_ON),
        setting("bgp_peers", Kind::List, "")
            .flag("bgppeers")
            .key("bgpConfig.peers")
            .does("The routers, each as ADDRESS:AS:PASSWORD:MULTIHOP:PORT:OPTIONS:BFD with trailing parts optional")
            .of(BGP_ON)
            .secret(),
        text("bgp_secretname")
            .flag("bgpSecretName")
            .key("bgpConfig.secretName")
            .does("Secret (NAME or NAMESPACE/NAME) whose key `peers` names further routers in the same form")
            .of(BGP_ON),
        text("bgp_peeraddress").flag("peerAddress").does("Address of a single router").of(BGP_ON),
        system("bgp_peeras").flag("peerAS").does("Number of its autonomous system").of(BGP_ON),
        text("bgp_peerpass").flag("peerPass").does("Password for it (TCP MD5)").of(BGP_ON).secret(),
        switch("bgp_multihop").flag("multihop").does("It is not on our own network").of(BGP_ON),
        text("bgp_sourceip")
            .flag("sourceIP")
            .key("bgpConfig.sourceIP")
            .does("Speak to routers from this address")
            .of(BGP_ON),
        text("bgp_sourceif")
            .flag("sourceIF")
            .key("bgpConfig.sourceIF")
            .does("Speak to routers through this interface")
            .of(BGP_ON),
        number("bgp_hold_time", "30")
            .flag("bgpHoldTimer")
            .key("bgpConfig.holdTime")
            .does("Seconds of silence after which a router counts as lost")
            .of(BGP_ON),
        number("bgp_keepalive_interval", "10")
            .flag("bgpKeepAliveInterval")
            .key("bgpConfig.keepaliveInterval")
            .does("Seconds between two signs of life")
            .of(BGP_ON),
        // Other agents trust a silent one for as long.
        setting("bgp_graceful_restart_time", Kind::Number(0, 30), "0")
            .flag("bgpGracefulRestartTime")
            .key("bgpConfig.gracefulRestartTime")
            .does("Seconds for which routers keep the routes while the agent restarts; 0 is off")
            .of(BGP_ON),
        switch("bgp_attach_ip_to_interface")
            .flag("bgpAttachIPToInterface")
            .key("bgpAttachIPToInterface")
            .does("Put the addresses of Services on the interface too")
            .of(BGP_ON),
        text("annotation")
            .flag("annotations")
            .key("annotations")
            .does("Read routers from the Node's annotations that begin so: metal.equinix.com")
            .of(BGP_ON),
        text("mpbgp_nexthop")
            .does("Both IP versions over one session: fixed, auto_sourceip or auto_sourceif")
            .of(BGP_ON),
        text("mpbgp_ipv4").does("Next hop for IPv4 with fixed").of(BGP_ON),
        text("mpbgp_ipv6").does("Next hop for IPv6 with fixed").of(BGP_ON),
        switch("zebra_enable").flag("zebra").does("Hand routes to FRRouting's zebra").state(State::Replaced(
            "kube-vip does not speak to zebra; use --table, and `ip import-table 198` with `redistribute table 198` in FRR",
        )),
        text("zebra_url")
            .default("unix:/var/run/frr/zserv.api")
            .flag("zebraUrl")
            .does("Where zebra listens")
            .state(NO_ZEBRA),
        number("zebra_version", "6")
            .flag("zebraVersion")
            .does("Version of its protocol")
            .state(NO_ZEBRA),
        text("zebra_software_name")
            .default("frr8.3")
            .flag("zebraSoftwareName")
            .does("Name and version of its software")
            .state(NO_ZEBRA),
    ],
};

pub(super) const ROUTES: Group = Group {
    title: "Routing table",
    about: "For --table: which routes are written.",
    settings: &[
        number("vip_routingtableid", "198")
            .flag("tableID")
            .key("routingTableID")
            .does("Number of the table")
            .of(TABLE_ON),
        setting("vip_routingtabletype", Kind::Number(0, 255), "1")
            .flag("tableType")
            .key("routingTableType")
            .does("Type of the routes, as the kernel counts them; 1 is unicast")
            .history("0 up to v0.9.0")
            .of(TABLE_ON),
        setting("vip_routingprotocol", Kind::Number(1, 255), "248")
            .flag("routingProtocol")
            .key("routingProtocol")
            .does("Protocol number that marks the routes as ours")
            .of(TABLE_ON),
        switch("vip_cleanroutingtable")
            .flag("cleanRoutingTable")
            .key("cleanRoutingTable")
            .does("After the start, remove all unwanted routes with that number, whoever wrote them")
            .of(TABLE_ON),
        number("vip_routingtablereassert", "0")
            .flag("tableReassert")
            .key("routingTableReassert")
            .does("Seconds after which each route is written again with another realm, for FRR's table-direct; 0 is never")
            .history("always every 5 s for the control plane")
            .of(TABLE_ON),
    ],
};
