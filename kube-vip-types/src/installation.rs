//! The names and ports that keep an installation apart from other load balancers.

const MAX_NAME_LENGTH: usize = 24;

/// These would give the objects or the instance of an unnamed installation, or those of Go kube-vip.
const RESERVED: [&str; 15] = [
    "chart",
    "cloud-controller",
    "cloud-provider",
    "control-plane",
    "default",
    "ds",
    "ds-control-plane",
    "ds-services",
    "kube-vip-class",
    "leases",
    "metallb",
    "routers",
    "secret",
    "services",
    "wireguard",
];

/// No component of Kubernetes, k3s or a common network plugin listens in these ranges.
const FIRST_PEER_PORT: u16 = 10100;
const FIRST_METRICS_PORT: u16 = 2120;
const PORT_CHOICES: u32 = 59;

/// A set of agents for Services. The default has no name, and shares Go kube-vip's Leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Installation {
    name: Option<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InstallationError {
    #[error(
        "expected up to {MAX_NAME_LENGTH} lowercase letters and digits, with dashes between them"
    )]
    Invalid,
    #[error("other installations use this name; choose another, such as main")]
    Reserved,
}

impl Installation {
    /// With its name, this is the field manager of a named installation's writes.
    pub const MANAGER_PREFIX: &str = "kube-vip:";

    /// An empty name gives the unnamed installation.
    ///
    /// # Errors
    /// The name is reserved, or does not fit into the names of objects.
    pub fn new(name: &str) -> Result<Self, InstallationError> {
        if name.is_empty() {
            return Ok(Self::default());
        }
        if name.len() > MAX_NAME_LENGTH || !name.split('-').all(is_lowercase_word) {
            return Err(InstallationError::Invalid);
        }
        if RESERVED.contains(&name) {
            return Err(InstallationError::Reserved);
        }
        Ok(Self { name: Some(name.to_owned()) })
    }

    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// The name of the DaemonSet and the ServiceAccount that `manifest install` prints.
    pub fn object_name(&self) -> String {
        format!("kube-vip-{}", self.name().unwrap_or("services"))
    }

    /// The name of this installation's own Lease for Services.
    ///
    /// An installation without a name normally shares Go kube-vip's Lease. It moves to this one while another load
    /// balancer holds that.
    pub fn services_lease(&self) -> String {
        format!("{}-lock", self.object_name())
    }

    /// The name of this installation's own Lease for the address allocator, in `kube-system`.
    ///
    /// An installation without a name normally shares kube-vip-cloud-provider's Lease. It moves to this one while
    /// another load balancer's allocator needs that.
    pub fn allocator_lease(&self) -> String {
        format!("{}-allocator", self.object_name())
    }

    /// Returns this installation's name for an object that stores shared state. A named installation replaces
    /// `kube-vip` in `default_name` with its own object name. [`crate::store`] has the default names.
    pub fn store(&self, default_name: &str) -> String {
        if self.name.is_none() {
            return default_name.to_owned();
        }
        default_name.replacen("kube-vip", &self.object_name(), 1)
    }

    /// The Node annotation by which its agents find each other.
    pub fn peer_annotation(&self) -> String {
        match self.name() {
            Some(name) => format!("kube-vip.io/services-peer-{name}"),
            None => "kube-vip.io/services-peer".to_owned(),
        }
    }

    /// The field manager, which tells other installations who has written a status.
    pub fn field_manager(&self) -> String {
        match self.name() {
            Some(name) => format!("{}{name}", Self::MANAGER_PREFIX),
            None => "kube-vip".to_owned(),
        }
    }

    /// The defaults that a named installation has instead of the usual ones, as pairs of variable name and value. They
    /// keep its objects and ports apart from those of other installations in the cluster.
    pub fn defaults(&self) -> Vec<(&'static str, String)> {
        let Some(name) = self.name() else { return Vec::new() };
        // The ports are derived from a checksum of the name, so that installations rarely share one.
        let port_offset = (adler32(name) % PORT_CHOICES) as u16;

        vec![
            ("instance_name", name.to_owned()),
            ("svc_leasename", self.services_lease()),
            ("lb_class_name", format!("kube-vip.io/{name}")),
            ("KUBEVIP_CONFIG_MAP", self.object_name()),
            ("vip_peerport", (FIRST_PEER_PORT + port_offset).to_string()),
            ("prometheus_server", format!(":{}", FIRST_METRICS_PORT + port_offset)),
        ]
    }
}

fn is_lowercase_word(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

/// The Adler-32 checksum (RFC 1950 §8.2), from which an installation's ports are derived. The Helm chart must derive
/// the same ports, and this is the only checksum that Helm returns as a number.
fn adler32(text: &str) -> u32 {
    const MODULUS: u32 = 65521;

    let mut low = 1;
    let mut high = 0;
    for byte in text.bytes() {
        low = (low + u32::from(byte)) % MODULUS;
        high = (high + low) % MODULUS;
    }
    (high << 16) | low
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::REGISTRY;

    #[test]
    fn only_a_named_installation_has_its_own_registry() {
        assert_eq!(Installation::default().store(REGISTRY), "kube-vip-addresses");
        assert_eq!(Installation::new("main").unwrap().store(REGISTRY), "kube-vip-main-addresses");
    }

    #[test]
    fn a_name_that_objects_cannot_have_is_refused() {
        for name in ["Main", "a.b", "a b", "-a", "a-", "ä", &"a".repeat(25)] {
            assert_eq!(Installation::new(name), Err(InstallationError::Invalid), "{name}");
        }
        assert_eq!(Installation::new("ds"), Err(InstallationError::Reserved));
    }
}
