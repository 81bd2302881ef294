//! Reads the settings of the control plane's election backend.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kube_vip_types::etcd::Endpoints;
use kube_vip_types::quorum::SecretError;

use super::Reader;
use crate::config::vrrp::{Group, Password, Version};
use crate::config::{PreferredNode, SecretSource};
use crate::settings::manager::{ControlPlane, ElectionBackend, Mode, Raft};
use crate::settings::peers::named_peers;
use crate::text::{quote, words};

impl Reader<'_> {
    /// Reads how the owner of the control plane's VIP is elected, with the settings of that method.
    pub(super) fn election(&mut self, mode: Mode, vips: &[IpAddr]) -> ElectionBackend {
        match self.settings.text("vip_leaderelectiontype") {
            "raft" => ElectionBackend::Raft(self.raft()),
            "etcd" => ElectionBackend::Etcd(self.etcd()),
            "vrrp" => ElectionBackend::Vrrp(Box::new(self.vrrp(mode, vips))),
            _ => ElectionBackend::Lease,
        }
    }

    /// Reads the node that should hold the control plane's VIP, and the delay after which the VIP returns to it.
    /// Reports an error if the other settings do not support that.
    pub(super) fn preferred_node(&mut self, plane: &ControlPlane) -> Option<PreferredNode> {
        let name = self.non_empty("cp_preferred_node").map(|name| name.trim().to_lowercase());
        let failback = self.non_zero_seconds("cp_failback_seconds");

        let elects_by_lease = plane.agreement == ElectionBackend::Lease && plane.elected;
        if name.is_some() && !elects_by_lease {
            self.refuse(
                "cp_preferred_node",
                "needs an election by Lease; with VRRP, set vrrp_priority",
            );
        }
        if failback.is_some() && (name.is_none() || plane.balancer.is_none()) {
            let message =
                "needs cp_preferred_node, and lb_enable so that connections survive the move";
            self.refuse("cp_failback_seconds", message);
        }

        Some(PreferredNode { name: name?, failback })
    }

    /// Reads the endpoints and TLS files for an election through etcd.
    fn etcd(&mut self) -> Endpoints {
        let urls = words::list(self.settings.text("etcdEndpoints")).map(ToOwned::to_owned);
        let urls: Vec<String> = urls.collect();
        if urls.is_empty() {
            let message = "missing; set the etcd endpoints, e.g. https://10.0.0.1:2379";
            self.refuse("etcdEndpoints", message);
        }

        let certificate = self.non_empty("etcdCert").map(PathBuf::from);
        let key = self.non_empty("etcdKey").map(PathBuf::from);
        let authority = self.non_empty("etcdCACert").map(PathBuf::from);
        if certificate.is_some() != key.is_some() {
            self.refuse("etcdCert", "must be set together with --etcdKey");
        }

        Endpoints { urls, authority, certificate, key }
    }

    /// Reads the settings of an election through Raft: peers, state directory and shared secret. The secret may come
    /// from a Kubernetes Secret, named as `NAME` or `NAMESPACE/NAME`.
    fn raft(&mut self) -> Raft {
        let settings = self.settings;
        let port = settings.number("vip_peerport");
        let peers = named_peers(settings.text("vip_peers"), port).unwrap_or_else(|error| {
            self.refuse("vip_peers", error.to_string());
            Vec::new()
        });

        let state_dir = PathBuf::from(settings.text("vip_statedir"));
        if !state_dir.is_absolute() {
            let message = format!(
                "{} is invalid: expected an absolute path",
                quote(settings.text("vip_statedir"))
            );
            self.refuse("vip_statedir", message);
        }

        let secret = self.secret(&state_dir);
        let secret_object =
            self.non_empty("vip_secretname").map(|text| match text.split_once('/') {
                Some((namespace, name)) => (Some(namespace.to_owned()), name.to_owned()),
                None => (None, text),
            });
        let first = settings.is_on("vip_startleader");
        Raft { first, peers, secret, secret_object, state_dir }
    }

    /// Where Raft's shared secret comes from: `vip_secret` if that is set, and otherwise the file `secret` in
    /// `state_dir`. After reporting an invalid secret, the result is only a placeholder.
    fn secret(&mut self, state_dir: &Path) -> SecretSource {
        let text = self.settings.text("vip_secret");
        if text.is_empty() {
            return SecretSource::File(state_dir.join("secret"));
        }

        text.parse().map(SecretSource::Text).unwrap_or_else(|error: SecretError| {
            self.refuse("vip_secret", error.to_string().trim_start_matches("secret: "));
            SecretSource::Environment
        })
    }

    /// Reads the `vrrp_*` settings into one group with all of the control plane's VIPs.
    fn vrrp(&mut self, mode: Mode, vips: &[IpAddr]) -> Group {
        let settings = self.settings;
        if mode != Mode::Arp || settings.is_on("vip_ddns") {
            self.refuse(
                "vip_leaderelectiontype",
                "vrrp requires --arp, and does not support --ddns",
            );
        }

        let mut group = Group {
            version: if settings.text("vrrp_version") == "3" { Version::V3 } else { Version::V2 },
            priority: settings.number("vrrp_priority"),
            interval: Duration::from_millis(
                words::milliseconds(settings.text("vrrp_interval")).unwrap_or(0),
            ),
            password: self.non_empty("vrrp_password").map(|text| Password::new(&text)),
            preempt_delay: settings.is_on("vrrp_preempt").then_some(Duration::ZERO),
            ..Group::new(settings.number("vrrp_id"), vips.to_vec())
        };

        for word in words::list(settings.text("vrrp_peers")) {
            match word.parse() {
                Ok(address) => group.peers.push(address),
                Err(_) => self.refuse(
                    "vrrp_peers",
                    format!("{} is invalid: expected an IP address", quote(word)),
                ),
            }
        }

        for (key, message) in group.conflicts() {
            self.refuse(&format!("vrrp_{key}"), message);
        }
        group
    }
}
