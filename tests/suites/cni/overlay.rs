//! A dual-stack VXLAN overlay of static routes, with nftables rules in place of NetworkPolicies.

use std::fmt::Write as _;

use anyhow::Result;
use lab::{Host, Services};

use super::network::{MTU, Network, POD_RANGES, add_bridge, pod_addresses};

const DEVICE: &str = "overlay0";

pub(super) struct Overlay;

impl Overlay {
    pub(super) fn start(services: &Services) -> Result<Self> {
        for node in services.lab.nodes() {
            add_bridge(node)?;
            let [v4, v6] = pod_addresses(node, 254);
            let mut script = format!(
                "ip link add {DEVICE} address {} mtu {MTU} up type vxlan id 1 local {} dev eth0 \
                 dstport 8472 nolearning
                 ip addr add {v4}/32 dev {DEVICE}; ip addr add {v6}/128 dev {DEVICE} nodad\n",
                tunnel_mac(node),
                node.v4()
            );
            for peer in services.lab.nodes().filter(|it| it.name() != node.name()) {
                let mac = tunnel_mac(peer);
                writeln!(script, "bridge fdb add {mac} dev {DEVICE} dst {}", peer.v4())?;
                for (range, via) in peer.pod_ranges().iter().zip(pod_addresses(peer, 254)) {
                    writeln!(script, "ip neigh add {via} lladdr {mac} dev {DEVICE}")?;
                    writeln!(script, "ip route add {via} dev {DEVICE}")?;
                    writeln!(script, "ip route add {range} via {via} dev {DEVICE}")?;
                }
            }
            for (tool, all) in ["iptables", "ip6tables"].iter().zip(POD_RANGES) {
                writeln!(script, "{tool} -t nat -A POSTROUTING -s {all} ! -d {all} -j MASQUERADE")?;
            }
            node.shell(&script)?;
        }
        Ok(Self)
    }
}

fn tunnel_mac(node: &Host) -> String {
    format!("02:45:00:00:00:{:02x}", node.v4().octets()[3])
}

impl Network for Overlay {
    fn is_dual_stack(&self) -> bool {
        true
    }

    fn restrict_egress(&self, services: &Services, _: &str, port: u16) -> Result<()> {
        services.pods().iter().try_for_each(|pod| {
            pod.node()
                .shell(&format!(
                    "iptables -I FORWARD -s {} -p tcp ! --dport {port} -j DROP",
                    pod.host().v4()
                ))
                .map(drop)
        })
    }

    fn restrict(&self, services: &Services, app: &str, sources: &[String]) -> Result<()> {
        let sources = sources.join(", ");
        for pod in services.pods() {
            let object =
                services.admin.get(&format!("/api/v1/namespaces/default/pods/{}", pod.name()))?;
            if object["metadata"]["labels"]["app"] == app {
                let rules = format!(
                    "table ip policies {{\nchain pods {{\ntype filter hook forward priority 0\n\
                     ip daddr {} ct state new ip saddr != {{ {sources} }} drop\n}}\n}}\n",
                    pod.host().v4()
                );
                pod.node().feed(&["nft", "-f", "-"], &rules)?;
            }
        }
        Ok(())
    }
}
