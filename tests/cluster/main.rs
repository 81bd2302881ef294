//! Real clusters: kubeadm, kubelets, containerd and static Pods, on nodes that are namespaces of this
//! machine.

mod cluster;
mod rig;

/// Not a test: the entry point of backend Pods.
#[test]
#[ignore = "a process of another test"]
fn pod() -> anyhow::Result<()> {
    rig::serve()
}
