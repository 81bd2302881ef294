//! Settings of the control plane VIP.

use crate::settings::setting::{Group, Kind, State, number, setting, switch, text};

pub(super) const CONTROL_PLANE: Group = Group {
    title: "Control plane VIP",
    about: "One address in front of all API servers.",
    settings: &[
        switch("cp_enable")
            .flag("controlplane")
            .key("enableControlPlane")
            .does("Enable the control plane VIP"),
        text("address")
            .flag("address")
            .key("address")
            .does("VIP or its DNS name; two, comma-separated, for dual stack"),
        text("vip_address")
            .flag("vip")
            .key("vip")
            .does("Older name of --address, which takes precedence"),
        text("vip_subnet").flag("vipSubnet").key("vipSubnet").does(
            "Prefix lengths of the subnets to route to serviceVLAN links, IPv4 first, like 24,64",
        ),
        setting("port", Kind::Number(1, 65535), "6443")
            .flag("port")
            .key("port")
            .does("API server port"),
        text("cp_preferred_node").flag("preferredNode").key("preferredNode").does("Node that takes the VIP first when it has no owner").option_of("cp_enable"),
        setting("cp_failback_seconds", Kind::Number(0, 86400), "0").flag("failbackSeconds").key("failbackSeconds").does("Return the VIP to the preferred node once it has been back this long; needs lb_enable; 0 never does").option_of("cp_enable"),
        text("vip_interface")
            .flag("interface")
            .key("interface")
            .does("Interface for VIPs; defaults to that of the default route"),
        switch("vip_allow_interface_not_up")
            .flag("allowInterfaceNotUp")
            .key("allowInterfaceNotUp")
            .does("Take an unowned VIP even if the interface is down"),
        setting("vip_conflictdetection", Kind::Bool, "true")
            .flag("conflictDetection")
            .key("conflictDetection")
            .does(
                "Probe for a duplicate address before a VIP's first use, and skip the VIP if \
                 it is taken",
            ),
        setting("vip_outlierdetection", Kind::Bool, "true")
            .flag("outlierDetection")
            .key("outlierDetection")
            .does("Give no new connections to a backend that fails both clients and a probe"),
        switch("vip_interfaceloglobal")
            .flag("loInterfaceGlobalScope")
            .key("loInterfaceGlobalScope")
            .does("Use global instead of host scope for VIPs on lo"),
        switch("vip_skipdad")
            .key("skipDAD")
            .does("Skip IPv6 duplicate address detection")
            .state(State::Needless("DAD is always skipped")),
        setting("dns_mode", Kind::Word(&["first", "ipv4", "ipv6", "dual"]), "first")
            .flag("dnsMode")
            .key("dnsMode")
            .does("Addresses of a DNS name to use: first, ipv4, ipv6 or dual"),
        switch("vip_ddns").flag("ddns").key("ddns").does(
            "Lease the address of the DNS name in --address by DHCP, which registers the \
                 name; needs --arp",
        ),
        setting("dhcp_mode", Kind::Word(&["ipv4", "ipv6", "dual"]), "ipv4")
            .flag("dhcpMode")
            .key("dhcpMode")
            .does("IP versions to lease for --ddns: ipv4, ipv6 or dual; defaults to --dnsMode \
                 unless that is first"),
        number("dhcp_backoff_attempts", "3")
            .flag("dhcpBackoffAttempts")
            .key("dhcpBackoffAttempts")
            .does(
                "Attempts (30 s each) at a first DHCP lease, also a Service's, before a \
                 5-minute backoff; 0 disables backoff",
            ),
    ],
};
