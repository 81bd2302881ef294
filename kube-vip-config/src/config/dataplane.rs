//! Where the kernel programs are attached, and what they do besides balancing.

/// How arriving packets are to be handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum XdpMode {
    /// Native XDP where it does no harm, else TC ingress.
    #[default]
    Auto,
    /// In the driver or not at all.
    Native,
    /// In the network stack.
    Generic,
    /// At TC ingress.
    Tc,
    /// By the kernel alone.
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

/// Whose sockets on a host are led to backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalClients {
    /// Those of processes in the agent's own network namespace.
    #[default]
    Host,
    /// Those of all network namespaces.
    All,
    /// Nobody's: packets go through the owner.
    None,
}

/// What clients are told to send in a TCP segment at most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MssClamp {
    /// What the backend says.
    #[default]
    Off,
    /// What fits into the tunnels to the other hosts.
    Auto,
    /// This many bytes over IPv4, 20 less over IPv6.
    To(u16),
}

/// Devices through which replies leave instead of an uplink, an overlay's for example.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyDevices {
    /// Those of the usual kinds.
    pub by_kind: bool,
    /// Those with these names; `*` stands for any characters.
    pub names: Vec<String>,
}

impl Default for ReplyDevices {
    fn default() -> Self {
        Self { by_kind: true, names: Vec::new() }
    }
}

impl ReplyDevices {
    /// Whether an interface is named.
    pub fn name(&self, interface: &str) -> bool {
        self.names.iter().any(|pattern| fits(pattern, interface))
    }
}

/// Whether a name fits a pattern, in which each `*` stands for any characters.
fn fits(pattern: &str, name: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == name };
    let Some(mut left) = name.strip_prefix(head) else { return false };
    let mut parts: Vec<&str> = rest.split('*').collect();
    let tail = parts.pop().unwrap_or_default();
    for part in parts {
        // The first place will do: it leaves most for the others.
        let Some(at) = left.find(part) else { return false };
        left = &left[at + part.len()..];
    }
    left.ends_with(tail)
}

#[cfg(test)]
mod tests {
    use super::fits;

    #[test]
    fn a_star_stands_for_any_characters() {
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
            assert_eq!(fits(pattern, name), expected, "{pattern} {name}");
        }
    }
}

/// `mirror_dest_interface`, by interface names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mirror {
    /// The interface whose traffic is copied.
    pub source: String,
    /// The interface that sends the copies.
    pub target: String,
}
