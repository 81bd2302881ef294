//! The settings of `--bgp` and `--table`.

use std::fmt::Display;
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
    /// Reads the local BGP settings and the routers that are this host's peers. Records an error if there are none, and
    /// neither a Secret nor node annotations could supply any.
    pub(super) fn read_bgp(&mut self) -> Bgp {
        let next_hops = self.read_next_hops();
        let peer_list = self.read_peer_list(next_hops);
        // An invalid list has its own errors, and must not be reported as missing too.
        let is_list_empty = peer_list.as_ref().is_some_and(Vec::is_empty);
        let mut routers = peer_list.unwrap_or_default();

        // Go kube-vip manifests may list a router in both `bgp_peers` and `bgp_peeraddress`. Skip the second if its
        // address and port are the same.
        if let Some(single_router) = self.read_single_router()
            && !routers.iter().any(|router| router.is_at(&single_router))
        {
            routers.push(next_hops.apply(single_router));
        }

        let annotations = self.non_empty_text("annotation");
        let secret = self.non_empty_text("bgp_secretname");
        let has_no_static_peer = is_list_empty && self.non_empty_text("bgp_peeraddress").is_none();
        if has_no_static_peer && annotations.is_none() && secret.is_none() {
            let message =
                "missing; add a BGP peer, e.g. 10.0.0.1:65000, or set bgp_secretname or annotation";
            self.record_error("bgp_peers", message);
        }

        Bgp {
            speaker: self.read_speaker(),
            router_interface: self.non_empty_text("bgp_routerinterface"),
            routers,
            // The default next hops for VIPs of the other IP family than the session's (MP-BGP).
            other_family: next_hops,
            annotations,
            secret,
        }
    }

    /// Reads the BGP peers in `bgp_peers`. If any is invalid, records the errors and returns `None`.
    fn read_peer_list(&mut self, default_next_hops: OtherFamily) -> Option<Vec<Router>> {
        match routers(self.settings.text("bgp_peers"), default_next_hops) {
            Ok(routers) => Some(routers),
            Err(errors) => {
                for error in errors {
                    self.record_error("bgp_peers", error);
                }
                None
            }
        }
    }

    /// Reads the default next hops for the IP family that a BGP session does not use, and records invalid ones.
    fn read_next_hops(&mut self) -> OtherFamily {
        let mut next_hops = OtherFamily::default();
        for name in ["mpbgp_nexthop", "mpbgp_ipv4", "mpbgp_ipv6"] {
            if let Err(error) = next_hops.set(name, self.settings.text(name)) {
                self.record_error(name, error.to_string());
            }
        }
        next_hops
    }

    /// Reads the one BGP peer that `bgp_peeraddress` and its related settings describe; `None` without a valid address.
    fn read_single_router(&mut self) -> Option<Router> {
        let address =
            RouterAddress::Numbered(self.parse_optional("bgp_peeraddress", router_address)?);
        // `Password::new` returns an `Option` too, which is `None` for empty text.
        let password =
            self.parse_optional("bgp_peerpass", |text| Password::new(text.as_bytes())).flatten();
        let ttl = self.settings.is_on("bgp_multihop").then_some(Router::MULTIHOP_TTL);
        let remote_as = self.parse_optional("bgp_peeras", as_number);
        Some(Router { password, ttl, ..Router::new(address, remote_as) })
    }

    /// Reads this host's side of the BGP sessions, and records an error for each setting that is invalid or conflicts
    /// with another. A hold time of 0 selects [`UNSET_HOLD_TIME`].
    fn read_speaker(&mut self) -> Speaker {
        let hold_time = self.seconds("bgp_hold_time");
        if !hold_time.is_zero() && !(3..=65535).contains(&hold_time.as_secs()) {
            self.record_error("bgp_hold_time", "must be from 3 to 65535 seconds (RFC 4271)");
        }

        let source_address =
            self.parse_optional("bgp_sourceip", |text| parse::<IpAddr>(text, "an IP address"));
        let source_interface = self.non_empty_text("bgp_sourceif");
        if source_address.is_some() && source_interface.is_some() {
            self.record_error("bgp_sourceif", "conflicts with bgp_sourceip; remove one of them");
        }

        let restart_time = self.non_zero_seconds("bgp_graceful_restart_time");
        if restart_time.is_some() && self.elects_any_vip() {
            let message = "conflicts with leader election: routers would keep stale routes";
            self.record_error("bgp_graceful_restart_time", message);
        }

        let router_id = self.parse_optional("bgp_routerid", |text| parse(text, "an IPv4 address"));
        Speaker {
            local_as: self.parse_optional("bgp_as", as_number).unwrap_or_default(),
            router_id: router_id.unwrap_or(Ipv4Addr::UNSPECIFIED),
            hold_time: if hold_time.is_zero() { UNSET_HOLD_TIME } else { hold_time },
            keepalive: self.seconds("bgp_keepalive_interval"),
            restart_time,
            source_address,
            source_interface,
        }
    }

    /// With BGP enabled, whether some VIP may be announced by one elected node, rather than by all nodes.
    fn elects_any_vip(&self) -> bool {
        let settings = self.settings;
        settings.is_on("vip_arp")
            || settings.is_on("svc_election")
            || settings.is_on("per_service_election_on_demand")
            || (settings.is_on("cp_enable") && self.elects_control_plane())
    }

    /// Reads the settings of routing table mode, in which VIPs are written as kernel routes. A table id of 0 means the
    /// main table, and a route type of 0 means unicast.
    pub(super) fn read_routing_table(&mut self) -> RoutingTable {
        let settings = self.settings;
        let route_type = match settings.number::<u8>("vip_routingtabletype") {
            0 => UNICAST,
            route_type => route_type,
        };
        if !ROUTE_TYPES.contains(&route_type) {
            let message =
                "must be 1 (unicast), 2 (local), 6 (blackhole), 7 (unreachable) or 8 (prohibit)";
            self.record_error("vip_routingtabletype", message);
        }

        let id: u32 = settings.number("vip_routingtableid");
        RoutingTable {
            id: if id == 0 { MAIN_TABLE } else { id },
            protocol: settings.number("vip_routingprotocol"),
            kind: route_type,
            device: None,
            cleans: settings.is_on("vip_cleanroutingtable"),
            reassert: self.non_zero_seconds("vip_routingtablereassert"),
        }
    }

    /// Parses the setting `name` with `read`. Returns `None` if the setting is empty, or if it is invalid, which is
    /// recorded as an error.
    fn parse_optional<T, E: Display>(
        &mut self,
        name: &str,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        match read(&self.non_empty_text(name)?) {
            Ok(value) => Some(value),
            Err(error) => {
                self.record_error(name, error.to_string());
                None
            }
        }
    }
}
