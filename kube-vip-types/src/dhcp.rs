//! The identity of a DHCP client.

/// How a client presents itself to servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// DHCPv6 instead of DHCPv4.
    pub ipv6: bool,
    /// `chaddr` in DHCPv4, and the basis of the source address in DHCPv6.
    pub mac: [u8; 6],
    /// The text of the client identifier. If it is empty, DHCPv4 sends none.
    pub client_id: String,
    /// Distinguishes DHCPv6 clients with the same identifier.
    pub iaid: u32,
    /// A valid DNS name, or empty.
    pub hostname: String,
    /// Asks a DHCPv6 server to register the name. DHCPv4 servers decide that themselves.
    pub ddns: bool,
    /// Asks a DHCPv4 server to broadcast its replies.
    pub broadcast: bool,
}
