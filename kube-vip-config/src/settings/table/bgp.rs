//! BGP and routing table settings.

use crate::settings::setting::{Group, Kind, Setting, State, number, setting, switch, text};

const BGP_ON: &str = "bgp_enable";
const TABLE_ON: &str = "vip_routingtable";
const NO_ZEBRA: State = State::Needless("routes reach FRR through --table, not through zebra");

/// A setting that holds an AS number.
const fn as_number_setting(name: &'static str) -> Setting {
    setting(name, Kind::Number(0, u32::MAX as i64), "65000")
}

pub(super) const BGP: Group = Group {
    title: "BGP",
    about: "Used with --bgp.",
    settings: &[
        text("bgp_routerid")
            .flag("bgpRouterID")
            .key("bgpConfig.routerID")
            .does("BGP router ID; defaults to bgp_sourceip or the node's address if IPv4, else a \
                 hash of the node's name")
            .option_of(BGP_ON),
        text("bgp_routerinterface")
            .does("Interface whose first IPv4 address is the router ID, unless bgp_routerid is set")
            .option_of(BGP_ON),
        as_number_setting("bgp_as")
            .flag("localAS")
            .key("bgpConfig.as")
            .does("Local AS number")
            .option_of(BGP_ON),
        setting("bgp_peers", Kind::List, "")
            .flag("bgppeers")
            .key("bgpConfig.peers")
            .does("BGP peers as ADDRESS:AS:PASSWORD:MULTIHOP:PORT:OPTIONS:BFD; trailing fields are \
             optional")
            .option_of(BGP_ON)
            .secret(),
        text("bgp_secretname")
            .flag("bgpSecretName")
            .key("bgpConfig.secretName")
            .does("Secret (NAME or NAMESPACE/NAME) whose `peers` key lists more BGP peers")
            .option_of(BGP_ON),
        text("bgp_peeraddress").flag("peerAddress").does("Address of a single BGP peer").option_of(BGP_ON),
        as_number_setting("bgp_peeras").flag("peerAS").does("AS number of --peerAddress").option_of(BGP_ON),
        text("bgp_peerpass").flag("peerPass").does("TCP MD5 password of --peerAddress").option_of(BGP_ON).secret(),
        switch("bgp_multihop").flag("multihop").does("Use eBGP multihop for --peerAddress").option_of(BGP_ON),
        text("bgp_sourceip")
            .flag("sourceIP")
            .key("bgpConfig.sourceIP")
            .does("Source address of BGP sessions")
            .option_of(BGP_ON),
        text("bgp_sourceif")
            .flag("sourceIF")
            .key("bgpConfig.sourceIF")
            .does("Interface to bind BGP sessions to; conflicts with bgp_sourceip")
            .option_of(BGP_ON),
        number("bgp_hold_time", "30")
            .flag("bgpHoldTimer")
            .key("bgpConfig.holdTime")
            .does("BGP hold time in seconds, 3 to 65535; 0 means 90")
            .option_of(BGP_ON),
        number("bgp_keepalive_interval", "10")
            .flag("bgpKeepAliveInterval")
            .key("bgpConfig.keepaliveInterval")
            .does("BGP keepalive interval in seconds, capped at a third of the negotiated hold \
                 time; 0 means that cap")
            .option_of(BGP_ON),
        // Limited to 30 s, after which peers stop forwarding to a host without an agent.
        setting("bgp_graceful_restart_time", Kind::Number(0, 30), "0")
            .flag("bgpGracefulRestartTime")
            .key("bgpConfig.gracefulRestartTime")
            .does("BGP graceful restart time in seconds, up to 30; 0 disables it; conflicts with \
                 --arp and elections")
            .option_of(BGP_ON),
        switch("bgp_attach_ip_to_interface")
            .flag("bgpAttachIPToInterface")
            .key("bgpAttachIPToInterface")
            .does("Also add Service VIPs to the interface, and the control plane's there instead \
                 of to lo")
            .option_of(BGP_ON),
        text("annotation")
            .flag("annotations")
            .key("annotations")
            .does("Prefix of Node annotations that list BGP peers, e.g. metal.equinix.com")
            .option_of(BGP_ON),
        text("mpbgp_nexthop")
            .does("Next hop for the IP family that a session does not use: fixed, or by default \
                 an address of its interface (auto_sourceip and auto_sourceif both mean that)")
            .option_of(BGP_ON),
        text("mpbgp_ipv4")
            .does("IPv4 next hop on IPv6 sessions; needs mpbgp_nexthop=fixed")
            .option_of(BGP_ON),
        text("mpbgp_ipv6")
            .does("IPv6 next hop on IPv4 and unnumbered sessions; needs mpbgp_nexthop=fixed")
            .option_of(BGP_ON),
        switch("zebra_enable").flag("zebra").does("Send routes to FRR's zebra").state(State::Replaced(
            "zebra is not supported; use --table, and `ip import-table 198` with `redistribute table 198` in FRR",
        )),
        text("zebra_url")
            .default("unix:/var/run/frr/zserv.api")
            .flag("zebraUrl")
            .does("Zebra socket URL")
            .state(NO_ZEBRA),
        number("zebra_version", "6")
            .flag("zebraVersion")
            .does("Zebra protocol version")
            .state(NO_ZEBRA),
        text("zebra_software_name")
            .default("frr8.3")
            .flag("zebraSoftwareName")
            .does("Zebra software name and version")
            .state(NO_ZEBRA),
    ],
};

pub(super) const ROUTES: Group = Group {
    title: "Routing table",
    about: "Used with --table.",
    settings: &[
        number("vip_routingtableid", "198")
            .flag("tableID")
            .key("routingTableID")
            .does("Routing table ID; 0 means the main table")
            .option_of(TABLE_ON),
        setting("vip_routingtabletype", Kind::Number(0, 255), "1")
            .flag("tableType")
            .key("routingTableType")
            .does(
                "Kernel route type: 0 or 1 unicast, 2 local, 6 blackhole, 7 unreachable, 8 \
                 prohibit",
            )
            .history("0 up to v0.9.0")
            .option_of(TABLE_ON),
        setting("vip_routingprotocol", Kind::Number(1, 255), "248")
            .flag("routingProtocol")
            .key("routingProtocol")
            .does("Protocol number of kube-vip's routes")
            .option_of(TABLE_ON),
        switch("vip_cleanroutingtable")
            .flag("cleanRoutingTable")
            .key("cleanRoutingTable")
            .does(
                "After startup, delete the stale host routes of --routingProtocol in --tableID, \
                 even other programs'",
            )
            .option_of(TABLE_ON),
        number("vip_routingtablereassert", "0")
            .flag("tableReassert")
            .key("routingTableReassert")
            .does(
                "Interval in seconds for rewriting routes with a new realm, for FRR's \
             table-direct; 0 disables it",
            )
            .history("Go: always 5 s for the control plane")
            .option_of(TABLE_ON),
    ],
};
