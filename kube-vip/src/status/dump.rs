//! The SIGUSR1 state dump, with Go kube-vip's layout and headings.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};

use super::{FenceStrength, Status, Style, render};
use crate::settings::{ControlPlane, ElectionBackend, Manager, Mode};

const SEPARATOR: &str =
    "================================================================================\n";

/// Renders the agent's configuration and state as a text report, section by section. `manager` is `None` outside
/// Kubernetes.
pub(crate) fn dump(status: &Status, manager: Option<&Manager>) -> String {
    let control_plane = manager.and_then(|manager| manager.control_plane.as_ref());

    let mut dump = Dump { text: String::new() };
    dump.write_header(status);
    dump.write_basic_configuration(status, control_plane);
    dump.write_modes(status, manager);
    dump.write_kubernetes(status, manager);
    dump.write_interfaces(status);
    dump.write_election(status, manager, control_plane);
    dump.write_statistics(status);
    dump.write_nftables(status);
    dump.finish()
}

struct Dump {
    text: String,
}

impl Dump {
    /// Writes the dump's banner, with the time, the node's name and the process ID.
    fn write_header(&mut self, status: &Status) {
        let mut now = String::new();
        // Writing to a `String` cannot fail.
        let _ = SystemTime.format_time(&mut Writer::new(&mut now));

        let _ =
            write!(self.text, "\n{SEPARATOR}{:>46}\n{SEPARATOR}", "KUBE-VIP CONFIGURATION DUMP");
        self.field("Timestamp", now);
        self.field("Node Name", &status.host);
        self.field("Process ID", status.pid);
        self.text += SEPARATOR;
    }

    fn finish(mut self) -> String {
        let _ =
            write!(self.text, "\n{SEPARATOR}{:>44}\n{SEPARATOR}\n", "END OF CONFIGURATION DUMP");
        self.text
    }

    fn section(&mut self, title: &str) {
        let _ = writeln!(self.text, "\n--- {title} ---");
    }

    fn field(&mut self, name: &str, value: impl Display) {
        let _ = writeln!(self.text, "{name}: {value}");
    }

    /// Writes the section with the VIPs, the instance's name, its version and its configuration file.
    fn write_basic_configuration(&mut self, status: &Status, control_plane: Option<&ControlPlane>) {
        self.section("BASIC CONFIGURATION");
        let vips: Vec<_> = status.vips.iter().map(|vip| vip.address.to_string()).collect();
        self.field("VIP", vips.join(","));
        if let Some(control_plane) = control_plane {
            self.field("Port", control_plane.port);
        }
        if let Some(vip) = status.vips.first() {
            self.field("Interface", &vip.interface);
        }

        self.field("Instance", &status.instance);
        self.field("Version", &status.version);
        self.field("Configuration", &status.config.path);
    }

    /// Writes the sections that say how VIPs are announced (BGP, ARP, WireGuard or routing table), and whether Services
    /// are enabled. `manager` holds the settings in Kubernetes; without it, the mode is ARP.
    fn write_modes(&mut self, status: &Status, manager: Option<&Manager>) {
        let mode = manager.map_or(Mode::Arp, |manager| manager.mode);

        self.section("BGP CONFIGURATION");
        self.field("BGP Enabled", mode == Mode::Bgp);
        if let Some(bgp) = manager.and_then(|manager| manager.bgp.as_ref()) {
            self.field("BGP AS", bgp.speaker.local_as);
            self.write_bgp_peers_and_routes(status);
        }

        self.section("ARP/NDP CONFIGURATION");
        self.field("ARP Enabled", mode == Mode::Arp);
        if let Some(manager) = manager {
            self.field("ARP Broadcast Rate", manager.announce_interval.as_millis());
        }
        self.field("Wireguard Enabled", mode == Mode::WireGuard);
        self.field("Routing Table Enabled", mode == Mode::RoutingTable);

        self.section("SERVICES CONFIGURATION");
        let has_services = manager.is_some_and(|manager| manager.services.is_some());
        self.field("Services Enabled", has_services);
    }

    /// Writes a line for each BGP peer, and then a section that says for each routed VIP whether it is announced, or
    /// why not.
    fn write_bgp_peers_and_routes(&mut self, status: &Status) {
        for router in status.routing.iter().flat_map(|routing| &routing.routers) {
            let problem =
                router.problem().map(|problem| format!(" ({problem})")).unwrap_or_default();
            let summary = format!("{}, {} routes{problem}", router.state.name(), router.announced);
            self.field(&format!("BGP Peer {}", router.name), summary);
        }

        self.section("ACTIVE BGP RIB STATE");
        for vip in &status.vips {
            let Some(route) = &vip.route else { continue };
            let prefix = ipnet::IpNet::from(vip.address).to_string();
            self.field(&prefix, route.reason.as_deref().unwrap_or("announced"));
        }
    }

    /// Writes the section on the API server and the number of requests to it. Writes nothing outside Kubernetes.
    fn write_kubernetes(&mut self, status: &Status, manager: Option<&Manager>) {
        let Some(kubernetes) = &status.kubernetes else { return };

        self.section("KUBERNETES CONFIGURATION");
        self.field("API Server", kubernetes.server.as_deref().unwrap_or("not found yet"));
        if let Some(manager) = manager {
            self.field("Kubeconfig", manager.kubernetes.config.display());
        }

        for request in &kubernetes.requests {
            let code = request.code.map_or_else(|| "no answer".to_owned(), |code| code.to_string());
            let name = format!("Requests, {} {}, {code}", request.verb, request.resource);
            self.field(&name, request.count);
        }
    }

    /// Writes the section that lists each uplink with the hooks of its eBPF programs.
    fn write_interfaces(&mut self, status: &Status) {
        self.section("NETWORK INTERFACES");
        for uplink in &status.uplinks {
            let hooks = format!("XDP {:?}, egress {:?}", uplink.xdp, uplink.egress);
            self.field(&uplink.name, hooks.to_lowercase());
        }
    }

    /// Writes the section on leader election: its kind, the Lease's timing, and the owner of each VIP.
    fn write_election(
        &mut self,
        status: &Status,
        manager: Option<&Manager>,
        control_plane: Option<&ControlPlane>,
    ) {
        self.section("LEADER ELECTION CONFIGURATION");
        self.field("Control Plane Enabled", control_plane.is_some());
        if let Some(control_plane) = control_plane {
            let election_type = match control_plane.agreement {
                ElectionBackend::Lease => "kubernetes",
                ElectionBackend::Raft(_) => "raft",
                ElectionBackend::Vrrp(_) => "vrrp",
                ElectionBackend::Etcd(_) => "etcd",
            };
            self.field("Leader Election Type", election_type);
        }

        let lease = status.kubernetes.as_ref().and_then(|kubernetes| kubernetes.lease.as_ref());
        if let (Some(lease), Some(control_plane)) = (lease, control_plane) {
            self.field("Lease Name", lease);
            self.field("Lease Duration", format_seconds(control_plane.lease.duration));
            self.field("Renew Deadline", format_seconds(control_plane.lease.renew_deadline));
            self.field("Retry Period", format_seconds(control_plane.lease.retry_period));
        }

        for vip in &status.vips {
            let owner = vip.owner.as_deref().unwrap_or("unknown");
            self.field(&format!("Owner of {}", vip.address), owner);
        }
        self.field("Node Labeling Enabled", manager.is_some_and(|manager| manager.label_node));
    }

    /// Writes the section with the process's resource usage, followed by the tables of `kube-vip status`.
    fn write_statistics(&mut self, status: &Status) {
        self.section("RUNTIME STATISTICS");
        if let Some(process) = &status.process {
            self.field("Resident Memory", format!("{} KiB", process.resident_bytes / 1024));
            self.field("CPU Time", format!("{:.2} s", process.cpu_seconds));
            self.field("Open Files", process.open_files);
        }

        let tables = render(status, Style { wide: true, colour: false });
        let _ = writeln!(self.text, "\n{}", tables.trim_end());
    }

    /// Writes the section that says whether nftables rules stop this host from using a VIP when its lease expires.
    fn write_nftables(&mut self, status: &Status) {
        self.section("NFTABLES CONFIGURATION");
        let fence = status.fence.as_ref().map(|fence| fence.strength);
        self.field("Rules That End Ownership", fence == Some(FenceStrength::Nftables));
    }
}

fn format_seconds(time: Duration) -> String {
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
            SEPARATOR,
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
            SEPARATOR,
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
