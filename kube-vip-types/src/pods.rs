//! The networks of a cluster's Pods and Services.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::format;

/// The networks on kube-controller-manager's command line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct ClusterNetworks {
    /// `--cluster-cidr`.
    #[serde(with = "format::networks")]
    pub pods: Vec<IpNet>,
    /// `--service-cluster-ip-range`.
    #[serde(with = "format::networks")]
    pub services: Vec<IpNet>,
}
