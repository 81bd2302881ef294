//! The SIGUSR1 state dump, with Go kube-vip's layout and headings.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};

use super::{FenceStrength, Status, Style, render};
use crate::settings::{ControlPlane, ElectionBackend, Manager, Mode};

const LINE: &str =
    "================================================================================\n";

/// Renders the agent's configuration and state as a text report, section by section. `manager` is `None` outside
/// Kubernetes.
pub fn dump(status: &Status, manager: Option<&Manager>) -> String {
    let plane = manager.and_then(|manager| manager.control_plane.as_ref());

    let mut dump = Dump(String::new());
    dump.header(status);
    dump.basic(status, plane);
    dump.modes(status, manager);
    dump.kubernetes(status, manager);
    dump.interfaces(status);
    dump.election(status, manager, plane);
    dump.statistics(status);
    dump.nftables(status);
    dump.finish()
}

struct Dump(String);

impl Dump {
    /// Writes the dump's banner, with the time, the node's name and the process ID.
    fn header(&mut self, status: &Status) {
        let mut now = String::new();
        // Writing to a `String` cannot fail.
        let _ = SystemTime.format_time(&mut Writer::new(&mut now));

        let _ = write!(self.0, "\n{LINE}{:>46}\n{LINE}", "KUBE-VIP CONFIGURATION DUMP");
        self.line("Timestamp", now);
        self.line("Node Name", &status.host);
        self.line("Process ID", status.pid);
        self.0 += LINE;
    }

    fn finish(mut self) -> String {
        let _ = write!(self.0, "\n{LINE}{:>44}\n{LINE}\n", "END OF CONFIGURATION DUMP");
        self.0
    }

    fn section(&mut self, title: &str) {
        let _ = writeln!(self.0, "\n--- {title} ---");
    }

    fn line(&mut self, name: &str, value: impl Display) {
        let _ = writeln!(self.0, "{name}: {value}");
    }

    /// Writes the section with the VIPs, the instance's name, its version and its configuration file.
    fn basic(&mut self, status: &Status, plane: Option<&ControlPlane>) {
        self.section("BASIC CONFIGURATION");
        let vips: Vec<_> = status.vips.iter().map(|vip| vip.address.to_string()).collect();
        self.line("VIP", vips.join(","));
        if let Some(plane) = plane {
            self.line("Port", plane.port);
        }
        if let Some(vip) = status.vips.first() {
            self.line("Interface", &vip.interface);
        }

        self.line("Instance", &status.instance);
        self.line("Version", &status.version);
        self.line("Configuration", &status.config.path);
    }

    /// Writes the announcement mode and Services sections. Without `manager`, the mode is ARP.
    fn modes(&mut self, status: &Status, manager: Option<&Manager>) {
        let mode = manager.map_or(Mode::Arp, |manager| manager.mode);

        self.section("BGP CONFIGURATION");
        self.line("BGP Enabled", mode == Mode::Bgp);
        if let Some(bgp) = manager.and_then(|manager| manager.bgp.as_ref()) {
            self.line("BGP AS", bgp.speaker.local_as);
            self.bgp(status);
        }

        self.section("ARP/NDP CONFIGURATION");
        self.line("ARP Enabled", mode == Mode::Arp);
        if let Some(manager) = manager {
            self.line("ARP Broadcast Rate", manager.announce_interval.as_millis());
        }
        self.line("Wireguard Enabled", mode == Mode::WireGuard);
        self.line("Routing Table Enabled", mode == Mode::RoutingTable);

        self.section("SERVICES CONFIGURATION");
        let has_services = manager.is_some_and(|manager| manager.services.is_some());
        self.line("Services Enabled", has_services);
    }

    /// Writes a line for each BGP peer, and then a section that says for each routed VIP whether it is announced, or
    /// why not.
    fn bgp(&mut self, status: &Status) {
        let routers = status.routing.as_ref().map_or(&[][..], |routing| &routing.routers);
        for router in routers {
            let problem =
                router.problem().map(|problem| format!(" ({problem})")).unwrap_or_default();
            let summary = format!("{}, {} routes{problem}", router.state.name(), router.announced);
            self.line(&format!("BGP Peer {}", router.name), summary);
        }

        self.section("ACTIVE BGP RIB STATE");
        for vip in &status.vips {
            let Some(route) = &vip.route else { continue };
            let prefix = ipnet::IpNet::from(vip.address).to_string();
            self.line(&prefix, route.reason.as_deref().unwrap_or("announced"));
        }
    }

    /// Writes the section on the API server and the number of requests to it. Writes nothing outside Kubernetes.
    fn kubernetes(&mut self, status: &Status, manager: Option<&Manager>) {
        let Some(kubernetes) = &status.kubernetes else { return };

        self.section("KUBERNETES CONFIGURATION");
        self.line("API Server", kubernetes.server.as_deref().unwrap_or("not found yet"));
        if let Some(manager) = manager {
            self.line("Kubeconfig", manager.kubernetes.config.display());
        }

        for request in &kubernetes.requests {
            let code = request.code.map_or_else(|| "no answer".to_owned(), |code| code.to_string());
            let name = format!("Requests, {} {}, {code}", request.verb, request.resource);
            self.line(&name, request.count);
        }
    }

    /// Writes the section that lists each uplink with the hooks of its eBPF programs.
    fn interfaces(&mut self, status: &Status) {
        self.section("NETWORK INTERFACES");
        for uplink in &status.uplinks {
            let hooks = format!("XDP {:?}, egress {:?}", uplink.xdp, uplink.egress);
            self.line(&uplink.name, hooks.to_lowercase());
        }
    }

    /// Writes the section on leader election: its kind, the Lease's timing, and the owner of each VIP.
    fn election(
        &mut self,
        status: &Status,
        manager: Option<&Manager>,
        plane: Option<&ControlPlane>,
    ) {
        self.section("LEADER ELECTION CONFIGURATION");
        self.line("Control Plane Enabled", plane.is_some());
        if let Some(plane) = plane {
            let kind = match plane.agreement {
                ElectionBackend::Lease => "kubernetes",
                ElectionBackend::Raft(_) => "raft",
                ElectionBackend::Vrrp(_) => "vrrp",
                ElectionBackend::Etcd(_) => "etcd",
            };
            self.line("Leader Election Type", kind);
        }

        let lease = status.kubernetes.as_ref().and_then(|kubernetes| kubernetes.lease.as_ref());
        if let (Some(lease), Some(plane)) = (lease, plane) {
            self.line("Lease Name", lease);
            self.line("Lease Duration", seconds(plane.lease.duration));
            self.line("Renew Deadline", seconds(plane.lease.renew_deadline));
            self.line("Retry Period", seconds(plane.lease.retry_period));
        }

        for vip in &status.vips {
            let owner = vip.owner.as_deref().unwrap_or("unknown");
            self.line(&format!("Owner of {}", vip.address), owner);
        }
        self.line("Node Labeling Enabled", manager.is_some_and(|manager| manager.label_node));
    }

    /// Writes the section with the process's resource usage, followed by the tables of `kube-vip status`.
    fn statistics(&mut self, status: &Status) {
        self.section("RUNTIME STATISTICS");
        if let Some(process) = &status.process {
            self.line("Resident Memory", format!("{} KiB", process.resident_bytes / 1024));
            self.line("CPU Time", format!("{:.2} s", process.cpu_seconds));
            self.line("Open Files", process.open_files);
        }

        let tables = render(status, Style { wide: true, colour: false });
        let _ = writeln!(self.0, "\n{}", tables.trim_end());
    }

    /// Writes the section that says whether nftables rules stop this host from using a VIP when its lease expires.
    fn nftables(&mut self, status: &Status) {
        self.section("NFTABLES CONFIGURATION");
        let fence = status.fence.as_ref().map(|fence| fence.strength);
        self.line("Rules That End Ownership", fence == Some(FenceStrength::Nftables));
    }
}

fn seconds(time: Duration) -> String {
    format!("{} seconds", time.as_secs())
}

#[cfg(test)]
mod tests {
    use super::super::model::tests::example;
    use super::*;
    use crate::settings::resolve;

    #[test]
    fn the_dump_has_the_expected_headings_in_order() {
        let words = [
            ("vip_arp", "true"),
            ("cp_enable", "true"),
            ("address", "10.77.0.100"),
            ("enable_node_labeling", "true"),
        ];
        let words = words.map(|(name, text)| (name.to_owned(), text.to_owned()));
        let manager = resolve(&Vec::new(), &words.into(), None).manager().unwrap();
        let mut status = example();
        status.kubernetes.as_mut().unwrap().lease = Some("kube-system/plndr-cp-lock".to_owned());
        let text = dump(&status, Some(&manager));
        let mut rest = text.as_str();
        for part in [
            LINE,
            "   KUBE-VIP CONFIGURATION DUMP\n",
            "Node Name: n1\nProcess ID: 1\n",
            "--- BASIC CONFIGURATION ---\nVIP: 10.77.0.100,fd77::100\nPort: 6443\nInterface: eth0\n",
            "--- BGP CONFIGURATION ---\nBGP Enabled: false\n",
            "--- ARP/NDP CONFIGURATION ---\nARP Enabled: true\nARP Broadcast Rate: 3000\n",
            "--- SERVICES CONFIGURATION ---\n",
            "--- KUBERNETES CONFIGURATION ---\n",
            "Requests, update leases, 200: 30\n",
            "--- NETWORK INTERFACES ---\neth0: xdp native, egress tcx\n",
            "--- LEADER ELECTION CONFIGURATION ---\nControl Plane Enabled: true\n",
            "Lease Name: kube-system/plndr-cp-lock\nLease Duration: 15 seconds\n",
            "Owner of 10.77.0.100: n1\n",
            "Node Labeling Enabled: true\n",
            "--- RUNTIME STATISTICS ---\nResident Memory: 14000 KiB\n",
            "--- NFTABLES CONFIGURATION ---\n",
            "   END OF CONFIGURATION DUMP\n",
            LINE,
        ] {
            let at = rest.find(part).unwrap_or_else(|| panic!("no {part:?} in\n{text}"));
            rest = &rest[at + part.len()..];
        }
    }

    #[test]
    fn the_dump_works_without_kubernetes() {
        let mut status = example();
        status.kubernetes = None;
        let text = dump(&status, None);
        assert!(text.contains("--- RUNTIME STATISTICS ---"), "{text}");
        assert!(!text.contains("KUBERNETES"), "{text}");
    }
}
