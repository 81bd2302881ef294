//! Services beside network plugins and service proxies.
//!
//! The same cases run on each Pod network, always with kube-proxy in iptables mode.

mod canal;
mod cases;
mod cluster;
mod egress;
mod flannel;
mod network;
mod overlay;

use anyhow::Result;

use self::cluster::Cluster;

#[test]
fn services_work_with_kube_proxy_over_vxlan() -> Result<()> {
    Cluster::start(overlay::Overlay::start)?.run(&cases::ALL)
}

#[test]
#[ignore = "needs the binaries named by KUBE_VIP_FLANNEL and KUBE_VIP_KUBE_ROUTER"]
fn services_work_with_flannel_and_kube_router() -> Result<()> {
    Cluster::start(flannel::Flannel::start)?.run(&cases::ALL)
}

#[test]
#[ignore = "needs KUBE_VIP_FLANNEL, KUBE_VIP_FELIX, KUBE_VIP_FELIX_BPF and KUBE_VIP_CALICO_CRDS"]
fn services_work_with_canal() -> Result<()> {
    Cluster::start(canal::Canal::start)?.run(&cases::ALL)
}
