//! Reads the settings of the control plane's election backend.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kube_vip_types::etcd::Endpoints;
use kube_vip_types::quorum::Secrets;

use super::Reader;
use crate::config::vrrp::{Group, Password, Version};
use crate::config::{PreferredNode, SecretSource};
use crate::settings::manager::{ControlPlane, ElectionBackend, Mode, Raft};
use crate::settings::peers::parse_peers;
use crate::text::{quote, words};

impl Reader<'_> {
    /// Reads how the owner of the control plane's VIP is elected, with the settings of that method.
    pub(super) fn read_election(&mut self, mode: Mode, vips: &[IpAddr]) -> ElectionBackend {
        match self.settings.text("vip_leaderelectiontype") {
            "raft" => ElectionBackend::Raft(self.read_raft()),
            "etcd" => ElectionBackend::Etcd(self.read_etcd()),
            "vrrp" => ElectionBackend::Vrrp(Box::new(self.read_vrrp(mode, vips))),
            _ => ElectionBackend::Lease,
        }
    }

    /// Reads the node that should hold the control plane's VIP, and the delay after which the VIP returns to it.
    /// Records an error if the other settings do not support that.
    pub(super) fn read_preferred_node(
        &mut self,
        control_plane: &ControlPlane,
    ) -> Option<PreferredNode> {
        let name = self.non_empty_text("cp_preferred_node").map(|name| name.trim().to_lowercase());
        let failback = self.non_zero_seconds("cp_failback_seconds");

        let elects_by_lease =
            control_plane.agreement == ElectionBackend::Lease && control_plane.elected;
        if name.is_some() && !elects_by_lease {
            self.record_error(
                "cp_preferred_node",
                "needs an election by Lease; with VRRP, set vrrp_priority",
            );
        }
        if failback.is_some() && (name.is_none() || control_plane.balancer.is_none()) {
            let message =
                "needs cp_preferred_node, and lb_enable so that connections survive the move";
            self.record_error("cp_failback_seconds", message);
        }

        name.map(|name| PreferredNode { name, failback })
    }

    /// Reads the endpoints and TLS files for an election through etcd.
    fn read_etcd(&mut self) -> Endpoints {
        let urls = self.non_empty_list("etcdEndpoints").unwrap_or_default();
        if urls.is_empty() {
            let message = "missing; set the etcd endpoints, e.g. https://10.0.0.1:2379";
            self.record_error("etcdEndpoints", message);
        }

        let certificate = self.non_empty_text("etcdCert").map(PathBuf::from);
        let key = self.non_empty_text("etcdKey").map(PathBuf::from);
        let authority = self.non_empty_text("etcdCACert").map(PathBuf::from);
        if certificate.is_some() != key.is_some() {
            self.record_error("etcdCert", "must be set together with --etcdKey");
        }

        Endpoints { urls, authority, certificate, key }
    }

    /// Reads the settings of an election through Raft: the peers, the state directory and the shared secret.
    fn read_raft(&mut self) -> Raft {
        let settings = self.settings;
        let default_port = settings.number("vip_peerport");
        let peers = match parse_peers(settings.text("vip_peers"), default_port) {
            Ok(peers) => peers,
            Err(error) => {
                self.record_error("vip_peers", error.to_string());
                Vec::new()
            }
        };

        let state_dir = PathBuf::from(settings.text("vip_statedir"));
        if !state_dir.is_absolute() {
            let shown = quote(settings.text("vip_statedir"));
            self.record_error(
                "vip_statedir",
                format!("{shown} is invalid: expected an absolute path"),
            );
        }

        Raft {
            // The first node creates the cluster.
            first: settings.is_on("vip_startleader"),
            peers,
            secret: self.read_raft_secret(&state_dir),
            // The Kubernetes Secret that initialises a missing secret file.
            secret_object: self.raft_secret_object(),
            state_dir,
        }
    }

    /// The namespace, if one is given, and the name of the Kubernetes Secret that holds Raft's shared secret.
    fn raft_secret_object(&self) -> Option<(Option<String>, String)> {
        let text = self.non_empty_text("vip_secretname")?;
        match text.split_once('/') {
            Some((namespace, name)) => Some((Some(namespace.to_owned()), name.to_owned())),
            None => Some((None, text)),
        }
    }

    /// Where Raft's shared secret comes from: `vip_secret` if that is set, and otherwise the file `secret` in
    /// `state_dir`. An invalid secret is recorded as an error.
    fn read_raft_secret(&mut self, state_dir: &Path) -> SecretSource {
        let text = self.settings.text("vip_secret");
        if text.is_empty() {
            return SecretSource::File(state_dir.join("secret"));
        }

        match text.parse::<Secrets>() {
            Ok(secrets) => SecretSource::Text(secrets),
            Err(error) => {
                // The recorded error names the setting, so the message needs no prefix of its own.
                self.record_error("vip_secret", error.to_string().trim_start_matches("secret: "));
                // Any value will do, because settings with errors are never used.
                SecretSource::Environment
            }
        }
    }

    /// Reads the `vrrp_*` settings into one group with all of the control plane's VIPs, and records an error for each
    /// setting that is invalid or conflicts with another.
    fn read_vrrp(&mut self, mode: Mode, vips: &[IpAddr]) -> Group {
        let settings = self.settings;
        if mode != Mode::Arp || settings.is_on("vip_ddns") {
            let message = "vrrp requires --arp, and does not support --ddns";
            self.record_error("vip_leaderelectiontype", message);
        }

        let interval_millis = words::milliseconds(settings.text("vrrp_interval")).unwrap_or(0);
        let group = Group {
            version: if settings.text("vrrp_version") == "3" { Version::V3 } else { Version::V2 },
            priority: settings.number("vrrp_priority"),
            interval: Duration::from_millis(interval_millis),
            password: self.non_empty_text("vrrp_password").map(|text| Password::new(&text)),
            preempt_delay: settings.is_on("vrrp_preempt").then_some(Duration::ZERO),
            peers: self.read_vrrp_peers(),
            ..Group::new(settings.number("vrrp_id"), vips.to_vec())
        };

        for (key, message) in group.conflicts() {
            self.record_error(&format!("vrrp_{key}"), message);
        }
        group
    }

    /// Reads the addresses to which VRRP advertisements are sent by unicast, and records an error for each invalid one.
    fn read_vrrp_peers(&mut self) -> Vec<IpAddr> {
        let mut peers = Vec::new();
        for word in words::list(self.settings.text("vrrp_peers")) {
            match word.parse() {
                Ok(address) => peers.push(address),
                Err(_) => {
                    let message = format!("{} is invalid: expected an IP address", quote(word));
                    self.record_error("vrrp_peers", message);
                }
            }
        }
        peers
    }
}
