//! Lists, adds and removes kernel host routes over netlink.

use std::net::IpAddr;

use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteRealm, RouteScope, RouteType,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::linux::netlink::{NetlinkError, Requests};

/// The fields that identify one of kube-vip's routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) table: u32,
    pub(super) address: IpAddr,
    /// `rtm_protocol`.
    pub(super) protocol: u8,
}

/// A route to one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) key: Key,
    /// `rtm_type`.
    pub(super) kind: u8,
    /// `None` for route types without an output interface, such as blackhole.
    pub(super) interface: Option<u32>,
}

impl Route {
    pub(super) fn new(key: Key, kind: u8, interface: u32) -> Self {
        let has_interface = matches!(kind.into(), RouteType::Unicast | RouteType::Local);
        Self { key, kind, interface: has_interface.then_some(interface) }
    }

    /// Parses a netlink message of a host route, which is a /32 or /128. Returns `None` for any other prefix length.
    pub(super) fn read(message: &RouteMessage) -> Option<Self> {
        let header = &message.header;
        let mut table = header.table.into();
        let mut address = None;
        let mut interface = 0;
        for attribute in &message.attributes {
            match (attribute, header.destination_prefix_length) {
                (RouteAttribute::Destination(RouteAddress::Inet(v4)), 32) => {
                    address = Some((*v4).into());
                }
                (RouteAttribute::Destination(RouteAddress::Inet6(v6)), 128) => {
                    address = Some((*v6).into());
                }
                (RouteAttribute::Table(id), _) => table = *id,
                (RouteAttribute::Oif(index), _) => interface = *index,
                _ => {}
            }
        }

        let key = Key { table, address: address?, protocol: header.protocol.into() };
        Some(Self::new(key, header.kind.into(), interface))
    }

    /// Adds the route, replacing any to the same address in its table.
    ///
    /// An IPv4 route is tagged with `realm`, if one is given. That tag does not affect forwarding.
    pub(super) async fn write(
        &self,
        requests: &Requests,
        realm: Option<u16>,
    ) -> Result<(), NetlinkError> {
        let mut message = self.message();
        if self.kind == u8::from(RouteType::Local) {
            message.header.scope = RouteScope::Host;
        }
        if let Some(destination_realm) = realm
            && self.key.address.is_ipv4()
        {
            let no_source_realm = 0;
            let realms = RouteRealm::new(no_source_realm, destination_realm);
            message.attributes.push(RouteAttribute::Realm(realms));
        }

        let action = format!("add a route to {} to table {}", self.key.address, self.key.table);
        requests
            .change(&action, RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE)
            .await
    }

    /// Removes the route from the kernel. A route that is already gone is no error.
    pub(super) async fn remove(&self, requests: &Requests) -> Result<(), NetlinkError> {
        let mut message = self.message();
        // `Nowhere` matches any scope (`fib_table_delete`, net/ipv4/fib_trie.c).
        message.header.scope = RouteScope::Nowhere;

        let action =
            format!("remove the route to {} from table {}", self.key.address, self.key.table);
        let no_flags = 0;
        match requests.change(&action, RouteNetlinkMessage::DelRoute(message), no_flags).await {
            Err(error) if error.errno() == Some(libc::ESRCH) => Ok(()),
            result => result,
        }
    }

    /// Builds the netlink message that describes this host route, for adding or removing it.
    fn message(&self) -> RouteMessage {
        let Key { table, address, protocol } = self.key;
        let (family, prefix_length) =
            if address.is_ipv4() { (AddressFamily::Inet, 32) } else { (AddressFamily::Inet6, 128) };

        let mut message = RouteMessage::default();
        message.header.address_family = family;
        message.header.destination_prefix_length = prefix_length;
        message.header.protocol = protocol.into();
        message.header.kind = self.kind.into();

        message.attributes =
            vec![RouteAttribute::Table(table), RouteAttribute::Destination(address.into())];
        if let Some(interface) = self.interface {
            message.attributes.push(RouteAttribute::Oif(interface));
        }
        message
    }
}

/// Lists the kernel's IPv4 and IPv6 host routes, from all tables.
pub(super) async fn list(requests: &Requests) -> Result<Vec<Route>, NetlinkError> {
    let mut routes = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let mut query = RouteMessage::default();
        query.header.address_family = family;
        let answers =
            requests.dump("list the routes", RouteNetlinkMessage::GetRoute(query)).await?;

        // A kernel without IPv6 answers with the routes of all families.
        for answer in &answers {
            if let RouteNetlinkMessage::NewRoute(message) = answer
                && message.header.address_family == family
                && let Some(route) = Route::read(message)
            {
                routes.push(route);
            }
        }
    }
    Ok(routes)
}
