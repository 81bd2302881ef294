//! The virtual IP in front of the API servers.

use crate::settings::setting::{Group, Kind, State, number, setting, switch, text};

pub(super) const CONTROL_PLANE: Group = Group {
    title: "Virtual IP of the control plane",
    about: "One address in front of all API servers.",
    settings: &[
        switch("cp_enable")
            .flag("controlplane")
            .key("enableControlPlane")
            .does("Hold a virtual IP for the API servers"),
        text("address")
            .flag("address")
            .key("address")
            .does("The virtual IP or its DNS name; for dual stack two with a comma between"),
        text("vip_address")
            .flag("vip")
            .key("vip")
            .does("Older name of --address; where both are set, --address counts"),
        text("vip_subnet")
            .flag("vipSubnet")
            .key("vipSubnet")
            .does("Prefix lengths of the subnets to route to serviceVLAN links, IPv4 first, like 24,64"),
        setting("port", Kind::Number(1, 65535), "6443")
            .flag("port")
            .key("port")
            .does("Port on which the API servers listen"),
        text("vip_interface")
            .flag("interface")
            .key("interface")
            .does("Interface that virtual IPs live on; that of the default route unless said"),
        switch("vip_allow_interface_not_up")
            .flag("allowInterfaceNotUp")
            .key("allowInterfaceNotUp")
            .does("Own a virtual IP that nobody else owns although the interface is down"),
        setting("vip_conflictdetection", Kind::Bool, "true")
            .flag("conflictDetection")
            .key("conflictDetection")
            .does(
                "Before any node has owned the virtual IP, ask the network whether somebody else has it, \
                 and leave it to them",
            ),
        switch("vip_interfaceloglobal")
            .flag("loInterfaceGlobalScope")
            .key("loInterfaceGlobalScope")
            .does("On the interface lo, give addresses global instead of host scope"),
        switch("vip_skipdad")
            .key("skipDAD")
            .does("Add IPv6 addresses without looking for duplicates")
            .state(State::Needless("this is always so")),
        setting("dns_mode", Kind::Word(&["first", "ipv4", "ipv6", "dual"]), "first")
            .flag("dnsMode")
            .key("dnsMode")
            .does(
                "Which addresses of a name count: the first, those of one family, or one of each",
            ),
        switch("vip_ddns")
            .flag("ddns")
            .key("ddns")
            .does("Lease the address of the DNS name in --address by DHCP, which registers the name"),
        setting("dhcp_mode", Kind::Word(&["ipv4", "ipv6", "dual"]), "ipv4")
            .flag("dhcpMode")
            .key("dhcpMode")
            .does("IP versions to lease for --ddns; follows --dnsMode by default"),
        number("dhcp_backoff_attempts", "3")
            .flag("dhcpBackoffAttempts")
            .key("dhcpBackoffAttempts")
            .does("Attempts of 30 s at a first DHCP lease before a 5-minute pause; 0 never pauses"),
    ],
};
