//! Data plane options: ingress hook, socket load balancing, MSS clamping, reply devices and mirroring.

/// The hook for the eBPF ingress program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum XdpMode {
    /// Native XDP where safe, otherwise TC ingress.
    #[default]
    Auto,
    /// Driver-mode XDP, without fallback.
    Native,
    /// Generic (SKB-mode) XDP.
    Generic,
    /// TC ingress.
    Tc,
    /// No ingress program, so nothing is balanced, and the kernel answers for the VIPs.
    None,
}

impl XdpMode {
    /// Each mode with its name in settings.
    pub const ALL: [(&str, Self); 5] = [
        ("auto", Self::Auto),
        ("native", Self::Native),
        ("tc", Self::Tc),
        ("generic", Self::Generic),
        ("none", Self::None),
    ];
}

/// Which local sockets are redirected straight to backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalClients {
    /// Sockets in the agent's network namespace.
    #[default]
    Host,
    /// Sockets in all network namespaces.
    All,
    /// No redirection: packets go through the VIP's owner.
    None,
}

/// Limit on the TCP MSS advertised to clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MssClamp {
    /// Keep the backend's MSS.
    #[default]
    Off,
    /// Clamp to fit the tunnels to peers.
    Auto,
    /// Clamp to this many bytes for IPv4, and 20 fewer for IPv6.
    To(u16),
}

/// Devices through which replies leave instead of an uplink, an overlay's for example.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyDevices {
    /// Include overlays, and the other devices that can lead to a client.
    pub by_kind: bool,
    /// Interface name patterns; `*` is a wildcard.
    pub names: Vec<String>,
}

impl Default for ReplyDevices {
    /// Selects devices by their kind alone, such as overlays, and none by name.
    fn default() -> Self {
        Self { by_kind: true, names: Vec::new() }
    }
}

impl ReplyDevices {
    /// Whether these patterns name `interface`, that is, whether any of them matches it.
    pub fn name(&self, interface: &str) -> bool {
        self.names.iter().any(|pattern| glob_matches(pattern, interface))
    }
}

/// Glob match in which `*` is the only wildcard.
fn glob_matches(pattern: &str, name: &str) -> bool {
    // The name must start with the text before the first `*`, and end with that after the last.
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == name };
    let Some(mut remaining) = name.strip_prefix(head) else { return false };

    let mut parts: Vec<&str> = rest.split('*').collect();
    let tail = parts.pop().unwrap_or_default();
    for part in parts {
        // The earliest match leaves the most input for the remaining parts.
        let Some(at) = remaining.find(part) else { return false };
        remaining = &remaining[at + part.len()..];
    }
    remaining.ends_with(tail)
}

#[cfg(test)]
mod tests {
    use super::glob_matches;

    #[test]
    fn a_wildcard_matches_any_characters() {
        for (pattern, name, expected) in [
            ("flannel.1", "flannel.1", true),
            ("flannel.1", "flannel.10", false),
            ("vxlan*", "vxlan", true),
            ("vxlan*", "vxlan100", true),
            ("vxlan*", "my-vxlan", false),
            ("*", "anything", true),
            ("*vxlan", "cilium_vxlan", true),
            ("c*_*lan", "cilium_vxlan", true),
            ("c*_*lan", "cilium", false),
            ("a*a", "a", false),
            ("a*b*b", "ab", false),
        ] {
            assert_eq!(glob_matches(pattern, name), expected, "{pattern} {name}");
        }
    }
}

/// The interfaces for traffic mirroring (`mirror_dest_interface`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mirror {
    /// The interface whose traffic is copied.
    pub source: String,
    /// The interface that sends the copies.
    pub target: String,
}
