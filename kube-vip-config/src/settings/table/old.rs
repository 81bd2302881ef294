//! Names that were settings once. They are accepted, so that old manifests start, and do nothing.

/// A name of the past.
#[derive(Clone, Copy, Debug)]
pub struct Old {
    /// The variable, the key in the configuration file, or the flag without dashes.
    pub name: &'static str,
    /// Where it stood.
    pub place: NameKind,
    /// Why it does nothing.
    pub why: &'static str,
}

/// Where an old name stood.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameKind {
    /// In the environment.
    Variable,
    /// In the configuration file.
    Key,
    /// On the command line, with a value.
    Flag,
    /// On the command line, as a switch.
    Switch,
}

const PREFIX: &str = "the prefix length follows from the address, or is in vip_subnet";
const SLICES: &str = "EndpointSlices are always read, unless enable_endpoints is set";
const EQUINIX: &str = "Equinix Metal is gone and its API with it";
const HOSTS: &str = "belongs to hosts without Kubernetes; `kube-vip start` reads it";
const BALANCER: &str = "belongs to hosts without Kubernetes; here lb_enable and lb_port say it all";
const UNUSED: &str = "has no effect";

use NameKind::{Flag, Key, Switch, Variable};

/// All old names.
pub const OLD: &[Old] = &[
    old("vip_cidr", Variable, PREFIX),
    old("cidr", Flag, PREFIX),
    old("enable_endpointslices", Variable, SLICES),
    old("enableEndpointSlices", Switch, SLICES),
    old("vip_packet", Variable, EQUINIX),
    old("vip_packetproject", Variable, EQUINIX),
    old("vip_packetprojectid", Variable, EQUINIX),
    old("provider_config", Variable, EQUINIX),
    old("PACKET_AUTH_TOKEN", Variable, EQUINIX),
    old("metal", Switch, EQUINIX),
    old("metalKey", Flag, EQUINIX),
    old("metalProject", Flag, EQUINIX),
    old("metalProjectID", Flag, EQUINIX),
    old("packet", Switch, EQUINIX),
    old("packetKey", Flag, EQUINIX),
    old("packetProject", Flag, EQUINIX),
    old("provider-config", Flag, EQUINIX),
    old("vip_singlenode", Variable, HOSTS),
    old("singleNode", Key, HOSTS),
    old("singleNode", Switch, HOSTS),
    old("localPeer", Flag, HOSTS),
    old("vip_localpeer", Variable, HOSTS),
    old("vip_remotepeers", Variable, HOSTS),
    old("vip_addpeerstolb", Variable, HOSTS),
    old("addPeersToLB", Switch, HOSTS),
    old("addPeersAsBackends", Key, HOSTS),
    old("lb_bindtovip", Variable, BALANCER),
    old("lbBindToVip", Switch, BALANCER),
    old("lb_name", Variable, BALANCER),
    old("lbName", Flag, BALANCER),
    old("lb_type", Variable, BALANCER),
    old("lbType", Flag, BALANCER),
    old("lb_backendport", Variable, BALANCER),
    old("lbBackEndPort", Flag, BALANCER),
    old("lb_backends", Variable, BALANCER),
    old("lbBackends", Flag, BALANCER),
    old("loadBalancers", Key, BALANCER),
    old("bgp_source_if", Variable, "it is bgp_sourceif now"),
    old("bgp_source_ip", Variable, "it is bgp_sourceip now"),
    old("vip_configmap", Variable, UNUSED),
    old("iptables_backend", Variable, UNUSED),
    old("iptablesBackend", Key, UNUSED),
];

const fn old(name: &'static str, place: NameKind, why: &'static str) -> Old {
    Old { name, place, why }
}
