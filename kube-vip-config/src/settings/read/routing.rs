//! The settings of `--bgp` and `--table`.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use super::Reader;
use crate::config::{Password, Router, RouterAddress, RoutingTable, Speaker};
use crate::settings::manager::Bgp;
use crate::settings::routers::{OtherFamily, parse, router_address, routers, system as as_number};

/// The hold time that Go kube-vip's BGP library substitutes for 0.
const UNSET_HOLD_TIME: Duration = Duration::from_secs(90);

/// `RT_TABLE_MAIN` and `RTN_UNICAST` (include/uapi/linux/rtnetlink.h), which 0 stands for.
const MAIN_TABLE: u32 = 254;
const UNICAST: u8 = 1;

/// Unicast, local, blackhole, unreachable, prohibit.
const ROUTE_TYPES: [u8; 5] = [UNICAST, 2, 6, 7, 8];

impl Reader<'_> {
    /// Reads the local BGP settings and the peers. Reports an error if there are no peers, and neither a Secret nor
    /// node annotations could supply any.
    pub(super) fn bgp(&mut self) -> Bgp {
        let other_family = self.other_family();
        let listed = routers(self.settings.text("bgp_peers"), other_family);
        // An invalid list has its own errors, and must not be reported as missing too.
        let is_list_empty = listed.as_ref().is_ok_and(Vec::is_empty);
        let mut routers = listed.unwrap_or_else(|problems| {
            for problem in problems {
                self.refuse("bgp_peers", problem);
            }
            Vec::new()
        });

        // Go kube-vip manifests may list a peer in both `bgp_peers` and `bgp_peeraddress`.
        if let Some(single) = self.single_router()
            && !routers.iter().any(|router| router.is_at(&single))
        {
            routers.push(other_family.apply(single));
        }

        let annotations = self.non_empty("annotation");
        let secret = self.non_empty("bgp_secretname");
        let names_no_router = is_list_empty && self.non_empty("bgp_peeraddress").is_none();
        if names_no_router && annotations.is_none() && secret.is_none() {
            let message =
                "missing; add a BGP peer, e.g. 10.0.0.1:65000, or set bgp_secretname or annotation";
            self.refuse("bgp_peers", message);
        }

        let router_interface = self.non_empty("bgp_routerinterface");
        Bgp {
            speaker: self.speaker(),
            router_interface,
            routers,
            other_family,
            annotations,
            secret,
        }
    }

    /// Reads the default next hops for the IP family that a session does not use.
    fn other_family(&mut self) -> OtherFamily {
        let mut other_family = OtherFamily::default();
        for name in ["mpbgp_nexthop", "mpbgp_ipv4", "mpbgp_ipv6"] {
            self.optional(name, |text| other_family.set(name, text));
        }
        other_family
    }

    /// Reads the one BGP peer that `bgp_peeraddress` and its related settings describe; `None` without a valid address.
    fn single_router(&mut self) -> Option<Router> {
        let address = RouterAddress::Numbered(self.optional("bgp_peeraddress", router_address)?);
        // `Password::new` returns an `Option` too, which is `None` for empty text.
        let password =
            self.optional("bgp_peerpass", |text| Password::new(text.as_bytes())).flatten();
        let ttl = self.settings.is_on("bgp_multihop").then_some(Router::MULTIHOP_TTL);
        let remote_as = self.optional("bgp_peeras", as_number);
        Some(Router { password, ttl, ..Router::new(address, remote_as) })
    }

    /// Reads this host's side of the BGP sessions, and refuses settings that conflict.
    fn speaker(&mut self) -> Speaker {
        let hold_time = self.seconds("bgp_hold_time");
        if matches!(hold_time.as_secs(), 1 | 2 | 65536..) {
            self.refuse("bgp_hold_time", "must be from 3 to 65535 seconds (RFC 4271)");
        }

        let source_address =
            self.optional("bgp_sourceip", |text| parse::<IpAddr>(text, "an IP address"));
        let source_interface = self.non_empty("bgp_sourceif");
        if source_address.is_some() && source_interface.is_some() {
            self.refuse("bgp_sourceif", "conflicts with bgp_sourceip; remove one of them");
        }

        let restart_time = self.non_zero_seconds("bgp_graceful_restart_time");
        let elections = ["vip_arp", "svc_election", "per_service_election_on_demand"];
        let elects = elections.iter().any(|name| self.settings.is_on(name))
            || (self.settings.is_on("cp_enable") && self.elects_control_plane());
        if restart_time.is_some() && elects {
            let message = "conflicts with leader election: routers would keep stale routes";
            self.refuse("bgp_graceful_restart_time", message);
        }

        let router_id = self.optional("bgp_routerid", |text| parse(text, "an IPv4 address"));
        Speaker {
            local_as: self.optional("bgp_as", as_number).unwrap_or_default(),
            router_id: router_id.unwrap_or(Ipv4Addr::UNSPECIFIED),
            hold_time: if hold_time.is_zero() { UNSET_HOLD_TIME } else { hold_time },
            keepalive: self.seconds("bgp_keepalive_interval"),
            restart_time,
            source_address,
            source_interface,
        }
    }

    /// Reads the settings of routing table mode, in which VIPs are written as kernel routes. A table id of 0 means the
    /// main table, and a route type of 0 means unicast.
    pub(super) fn table(&mut self) -> RoutingTable {
        let settings = self.settings;
        let kind = settings.number::<u8>("vip_routingtabletype").max(UNICAST);
        if !ROUTE_TYPES.contains(&kind) {
            let message =
                "must be 1 (unicast), 2 (local), 6 (blackhole), 7 (unreachable) or 8 (prohibit)";
            self.refuse("vip_routingtabletype", message);
        }

        let id: u32 = settings.number("vip_routingtableid");
        RoutingTable {
            id: if id == 0 { MAIN_TABLE } else { id },
            protocol: settings.number("vip_routingprotocol"),
            kind,
            device: None,
            cleans: settings.is_on("vip_cleanroutingtable"),
            reassert: self.non_zero_seconds("vip_routingtablereassert"),
        }
    }

    /// Parses an optional setting. Records an error and returns `None` if it is invalid.
    fn optional<T>(
        &mut self,
        name: &str,
        read: impl FnOnce(&str) -> Result<T, String>,
    ) -> Option<T> {
        match read(&self.non_empty(name)?) {
            Ok(value) => Some(value),
            Err(message) => {
                self.refuse(name, message);
                None
            }
        }
    }
}
