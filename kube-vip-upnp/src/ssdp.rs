//! Searches a link for gateways (UPnP Device Architecture 2.0, §1.3).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use crate::Error;
use crate::http::Url;

const DEVICE: &str = "urn:schemas-upnp-org:device:InternetGatewayDevice";

/// Devices delay their reply by up to `MX` seconds.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The interface to search on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The kernel's index.
    pub index: u32,
    /// A local address that receives the replies.
    pub address: IpAddr,
}

pub(crate) struct Search {
    socket: UdpSocket,
    deadline: Instant,
}

impl Search {
    /// Multicasts an SSDP search for Internet gateways of both UPnP IGD versions on one interface.
    pub(crate) async fn start(Interface { index, address }: Interface) -> io::Result<Self> {
        const SSDP_GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 255, 255, 250);
        const SSDP_GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xc);
        const SSDP_PORT: u16 = 1900;

        let socket = UdpSocket::bind((address, 0)).await?;
        let group: SocketAddr = if address.is_ipv4() {
            (SSDP_GROUP_V4, SSDP_PORT).into()
        } else {
            (SSDP_GROUP_V6, SSDP_PORT).into()
        };

        // Despite its name, this call sets `SO_BINDTOIFINDEX` for either IP version. Binding to the interface also
        // keeps out replies from local Pods.
        SockRef::from(&socket).bind_device_by_index_v4(index.try_into().ok())?;

        for version in [2, 1] {
            let search = format!(
                "M-SEARCH * HTTP/1.1\r\nHOST: {group}\r\nMAN: \"ssdp:discover\"\r\nMX: 1\r\nST: {DEVICE}:{version}\r\n\r\n"
            );
            socket.send_to(search.as_bytes(), group).await?;
        }
        Ok(Self { socket, deadline: Instant::now() + TIMEOUT })
    }

    /// Waits for the next reply to the search, and returns the URL of that device's description. Returns `None` once
    /// the deadline has passed and no reply is queued.
    pub(crate) async fn next(&self) -> Option<Result<Url, Error>> {
        let mut buffer = [0; 2048];
        let received = timeout_at(self.deadline, self.socket.recv_from(&mut buffer)).await.ok()?;
        let (length, responder) = received.ok()?;

        let reply = String::from_utf8_lossy(&buffer[..length]);
        Some(location(&reply, responder))
    }
}

/// Extracts the URL of the device description from an SSDP reply. Fails if the device is not a gateway.
pub(crate) fn location(reply: &str, responder: SocketAddr) -> Result<Url, Error> {
    // Some devices answer every search.
    if !header(reply, "ST").is_some_and(|target| target.starts_with(DEVICE)) {
        return Err(Error::NoGateway);
    }

    let location = header(reply, "LOCATION").ok_or_else(|| Error::invalid("no LOCATION header"))?;
    Url::parse(location, responder)
}

fn header<'a>(reply: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = reply.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = headers.find(|(key, _)| key.eq_ignore_ascii_case(name))?;
    Some(value.trim())
}
