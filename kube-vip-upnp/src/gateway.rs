//! Forwards ports of a gateway to one local address.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use crate::description::{self, Service};
use crate::http::{self, Url};
use crate::soap::{self, Outputs};
use crate::ssdp::Search;
use crate::{Error, Interface};

/// Replies to one search that are read.
const MAX_REPLIES: usize = 32;

/// The longest leases in seconds that IGD 2 allows.
const MAX_MAPPING_SECONDS: u64 = 604_800;
const MAX_PINHOLE_SECONDS: u64 = 86_400;

/// The lease duration that asks for a permanent mapping.
const PERMANENT_LEASE: u64 = 0;

const ONLY_PERMANENT_LEASES: u16 = 725;

/// `SpecifiedArrayIndexInvalid` and `NoSuchEntryInArray`.
const NO_SUCH_MAPPING: [u16; 2] = [713, 714];

/// `FirewallDisabled`, `InboundPinholeNotAllowed` and `NoSuchEntry`.
const NO_SUCH_PINHOLE: [u16; 3] = [702, 703, 704];

/// A port, which is the same on both sides of the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub number: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: &'static str,
}

/// A port mapping or pinhole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// Its lifetime. IGD 2 limits even a permanent mapping to a week.
    pub lease: Duration,
    /// The arguments that identify it.
    key: Vec<(&'static str, String)>,
}

/// A gateway, as used by one local address.
#[derive(Clone, Debug)]
pub struct Gateway {
    client: IpAddr,
    service: Service,
}

impl Gateway {
    /// Finds the first gateway that can forward to `client`, preferring one with an external address.
    ///
    /// # Errors
    /// No usable gateway answered.
    pub async fn find(client: IpAddr, interface: Interface) -> Result<Self, Error> {
        Self::find_preferring(client, interface, &[]).await
    }

    /// Searches `interface` for a UPnP gateway that can open ports for `client`.
    ///
    /// Returns the first one that is online and has one of the `preferred` addresses, or any address if that list is
    /// empty. If the search ends without such a gateway, returns the best of the others.
    pub async fn find_preferring(
        client: IpAddr,
        interface: Interface,
        preferred: &[IpAddr],
    ) -> Result<Self, Error> {
        let search = Search::start(interface).await?;
        let mut seen_hosts = BTreeSet::new();
        let mut fallbacks = Vec::new();
        let mut last_error = Error::NoGateway;

        for _ in 0..MAX_REPLIES {
            let Some(reply) = search.next().await else { break };
            let services = match services_of_new_host(client, reply, &mut seen_hosts).await {
                Ok(services) => services,
                Err(error) => {
                    last_error = error;
                    continue;
                }
            };

            for service in services {
                let gateway = Self { client, service };
                let rank = gateway.rank(preferred).await;
                if rank.is_preferred_and_online() {
                    return Ok(gateway);
                }
                fallbacks.push((rank, gateway));
            }
        }

        let (_, best) = fallbacks.into_iter().min_by_key(|(rank, _)| *rank).ok_or(last_error)?;
        Ok(best)
    }

    /// Ranks this gateway by whether it has one of the `preferred` addresses, and whether it is online. An IPv4 gateway
    /// is online if it reports an external address; an IPv6 gateway is not asked.
    async fn rank(&self, preferred: &[IpAddr]) -> Rank {
        let address = self.address();
        let is_preferred = preferred.is_empty() || preferred.contains(&address);
        let is_online =
            self.client.is_ipv6() || matches!(self.external_address().await, Ok(Some(_)));
        Rank { is_unpreferred: !is_preferred, is_offline: !is_online, address }
    }

    /// The gateway's LAN address.
    pub fn address(&self) -> IpAddr {
        self.service.control.server.ip()
    }

    /// Asks the gateway for its public IPv4 address. Returns `None` while it is offline, and for an IPv6 client, whose
    /// address is not translated.
    ///
    /// # Errors
    /// The gateway did not reply properly.
    pub async fn external_address(&self) -> Result<Option<IpAddr>, Error> {
        if self.client.is_ipv6() {
            return Ok(None);
        }

        let outputs = self.query("GetExternalIPAddress", &[]).await?.unwrap_or_default();
        let address = outputs.get("NewExternalIPAddress").and_then(|text| text.parse().ok());
        Ok(address.filter(|address| !is_special(*address)).map(IpAddr::V4))
    }

    /// Asks the gateway to forward a port to the client, or to renew that: with a port mapping for IPv4, and a firewall
    /// pinhole for IPv6. A zero `lease` lasts as long as the gateway allows.
    ///
    /// # Errors
    /// The gateway refused, or did not reply properly.
    pub async fn add(
        &self,
        port: Port,
        description: &str,
        lease: Duration,
    ) -> Result<Forward, Error> {
        let seconds = lease.as_secs();
        if self.client.is_ipv6() {
            return self.add_pinhole(port, effective_lease(seconds, MAX_PINHOLE_SECONDS)).await;
        }

        match self.add_mapping(port, description, seconds.min(MAX_MAPPING_SECONDS)).await {
            Err(Error::Fault(ONLY_PERMANENT_LEASES)) => {
                self.add_mapping(port, description, PERMANENT_LEASE).await
            }
            result => result,
        }
    }

    /// Maps an IPv4 port to the client for `seconds`; 0 asks for a permanent mapping.
    async fn add_mapping(
        &self,
        port: Port,
        description: &str,
        seconds: u64,
    ) -> Result<Forward, Error> {
        let arguments = [
            ("NewInternalPort", port.number.to_string()),
            ("NewInternalClient", self.client.to_string()),
            ("NewEnabled", "1".to_owned()),
            ("NewPortMappingDescription", description.to_owned()),
            ("NewLeaseDuration", seconds.to_string()),
        ];
        let key = mapping_key(port);
        self.call("AddPortMapping", &[&key[..], &arguments].concat()).await?;

        let lease = Duration::from_secs(effective_lease(seconds, MAX_MAPPING_SECONDS));
        Ok(Forward { lease, key: key.into() })
    }

    /// Opens a port in the gateway's IPv6 firewall for `seconds`, which UPnP calls a pinhole.
    ///
    /// Adding an existing pinhole renews it and returns its ID, so the ID need not survive a failover.
    async fn add_pinhole(&self, port: Port, seconds: u64) -> Result<Forward, Error> {
        const IPPROTO_TCP: u8 = 6;
        const IPPROTO_UDP: u8 = 17;
        const IPPROTO_SCTP: u8 = 132;

        let protocol = match port.protocol {
            "TCP" => IPPROTO_TCP,
            "UDP" => IPPROTO_UDP,
            _ => IPPROTO_SCTP,
        };
        let arguments = [
            ("RemoteHost", String::new()),
            ("RemotePort", "0".to_owned()),
            ("InternalClient", self.client.to_string()),
            ("InternalPort", port.number.to_string()),
            ("Protocol", protocol.to_string()),
            ("LeaseTime", seconds.to_string()),
        ];
        let outputs = self.call("AddPinhole", &arguments).await?;

        let id = outputs.get("UniqueID").and_then(|text| text.parse::<u16>().ok());
        let id = id.ok_or_else(|| Error::invalid("no UniqueID"))?;
        Ok(Forward { lease: Duration::from_secs(seconds), key: vec![("UniqueID", id.to_string())] })
    }

    /// Whether the gateway still has this `forward`, a port mapping or pinhole, and it still leads to the local address
    /// `self.client`.
    ///
    /// # Errors
    ///
    /// The gateway did not reply properly.
    pub async fn has(&self, forward: &Forward) -> Result<bool, Error> {
        if self.client.is_ipv6() {
            // Asking for the packet count of a pinhole fails if it does not exist.
            return Ok(self.query("GetPinholePackets", &forward.key).await?.is_some());
        }

        let Some(outputs) = self.query("GetSpecificPortMappingEntry", &forward.key).await? else {
            return Ok(false);
        };
        Ok(outputs.get("NewInternalClient") == Some(&self.client.to_string()))
    }

    /// Stops forwarding a port, unless another host has mapped it meanwhile.
    ///
    /// # Errors
    /// The gateway refused, or did not reply properly.
    pub async fn remove(&self, forward: &Forward) -> Result<(), Error> {
        if self.client.is_ipv6() {
            self.call("DeletePinhole", &forward.key).await?;
        } else if self.has(forward).await? {
            self.call("DeletePortMapping", &forward.key).await?;
        }
        Ok(())
    }

    /// Whether the gateway confirms that it does not forward a port to `target`. It cannot be asked that for IPv6.
    pub async fn is_closed(&self, port: Port, target: IpAddr) -> Result<bool, Error> {
        if target.is_ipv6() {
            return Ok(false);
        }
        match self.call("GetSpecificPortMappingEntry", &mapping_key(port)).await {
            Err(Error::Fault(code)) if NO_SUCH_MAPPING.contains(&code) => Ok(true),
            outputs => Ok(outputs?.get("NewInternalClient") != Some(&target.to_string())),
        }
    }

    /// Stops forwarding a port, given only its number and protocol. Use this for a port that another agent may have
    /// opened, and [`Self::remove`] for one that this agent has. Succeeds if the port is closed afterwards, even if it
    /// was not open.
    pub async fn close(&self, port: Port) -> Result<(), Error> {
        let result = if self.client.is_ipv6() {
            self.close_pinhole(port).await
        } else {
            self.close_mapping(port).await
        };

        match result {
            Err(Error::Fault(code))
                if NO_SUCH_MAPPING.contains(&code) || NO_SUCH_PINHOLE.contains(&code) =>
            {
                Ok(())
            }
            result => result,
        }
    }

    /// Deletes the IPv4 mapping of a port, unless the gateway confirms that it does not forward the port to this
    /// client.
    async fn close_mapping(&self, port: Port) -> Result<(), Error> {
        let is_closed = match self.is_closed(port, self.client).await {
            Ok(is_closed) => is_closed,
            // A gateway that refuses the query may still allow the deletion.
            Err(Error::Fault(_)) => false,
            Err(error) => return Err(error),
        };

        if !is_closed {
            self.call("DeletePortMapping", &mapping_key(port)).await?;
        }
        Ok(())
    }

    /// Closes the IPv6 firewall pinhole of a port, which another agent may have opened.
    ///
    /// Deleting a pinhole needs its ID, and the only way to learn that is to add the same pinhole again.
    async fn close_pinhole(&self, port: Port) -> Result<(), Error> {
        /// The lease is short, so that the pinhole soon expires if the deletion fails.
        const LEASE_SECONDS: u64 = 10;

        let pinhole = self.add_pinhole(port, LEASE_SECONDS).await?;
        self.remove(&pinhole).await
    }

    async fn call(&self, action: &str, arguments: &[(&str, String)]) -> Result<Outputs, Error> {
        soap::call(self.client, &self.service, action, arguments).await
    }

    /// Invokes a SOAP action on the gateway, and returns its output arguments; `None` if it replies with a UPnP error.
    async fn query(
        &self,
        action: &str,
        arguments: &[(&str, String)],
    ) -> Result<Option<Outputs>, Error> {
        match self.call(action, arguments).await {
            Err(Error::Fault(_)) => Ok(None),
            result => result.map(Some),
        }
    }
}

/// Orders the gateways if none is both preferred and online. The lowest wins, and earlier fields count more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_unpreferred: bool,
    is_offline: bool,
    address: IpAddr,
}

impl Rank {
    fn is_preferred_and_online(self) -> bool {
        !self.is_unpreferred && !self.is_offline
    }
}

/// Fetches the port forwarding services of the device that has sent a search `reply`, and adds it to `seen_hosts`.
/// Returns no services if it was seen before, or is not a gateway.
async fn services_of_new_host(
    client: IpAddr,
    reply: Result<Url, Error>,
    seen_hosts: &mut BTreeSet<IpAddr>,
) -> Result<Vec<Service>, Error> {
    let location = match reply {
        Ok(location) => location,
        Err(Error::NoGateway) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };

    let is_new_host = seen_hosts.insert(location.server.ip());
    if is_new_host { fetch_services(client, &location).await } else { Ok(Vec::new()) }
}

/// Fetches the device description at `location` from the address `client`, and returns the services in it that can open
/// ports.
async fn fetch_services(client: IpAddr, location: &Url) -> Result<Vec<Service>, Error> {
    let (status, text) = http::send(client, location, /* soap */ None).await?;
    if !status.is_success() {
        return Err(Error::invalid(format!("HTTP status {status}")));
    }
    description::services(&text, location)
}

/// Whether an address cannot be a gateway's external one: loopback, link-local, 0.0.0.0/8, multicast or reserved.
fn is_special(address: Ipv4Addr) -> bool {
    let [first_octet, ..] = address.octets();
    address.is_loopback() || address.is_link_local() || !(1..224).contains(&first_octet)
}

/// The SOAP arguments that identify an IPv4 port mapping. An empty remote host means any.
fn mapping_key(port: Port) -> [(&'static str, String); 3] {
    [
        ("NewRemoteHost", String::new()),
        ("NewExternalPort", port.number.to_string()),
        ("NewProtocol", port.protocol.to_owned()),
    ]
}

/// Limits a lease to `max` seconds. A lease of 0 asks for the longest possible one.
fn effective_lease(seconds: u64, max: u64) -> u64 {
    if seconds == 0 { max } else { seconds.min(max) }
}
