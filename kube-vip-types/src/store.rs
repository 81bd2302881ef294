//! The names of the Lease objects in which agents share records.

/// The Lease object that stores the registry of addresses. It has no holder and is never renewed.
pub const REGISTRY: &str = "kube-vip-addresses";

/// The object that records DHCP leases.
pub const DHCP_STORE: &str = "kube-vip-dhcp";

/// The object that records which source ports each node uses for egress.
pub const EGRESS_STORE: &str = "kube-vip-egress";

/// The object that records the cluster's other load balancers.
pub const BALANCERS_STORE: &str = "kube-vip-balancers";

/// The objects that every agent for Services may write, each with what it records.
pub const SERVICE_STORES: &[(&str, &str)] =
    &[("kube-vip-forwards", "forwarded ports"), (BALANCERS_STORE, "other load balancers")];

/// The object that records the last valid address pools.
pub const POOLS_STORE: &str = "kube-vip-pools";
