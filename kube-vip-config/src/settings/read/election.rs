//! Reads the settings of the control plane's election backend.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use kube_vip_types::etcd::Endpoints;

use super::Reader;
use crate::config::vrrp::{Group, Password, Version};
use crate::config::{PreferredNode, SecretSource};
use crate::settings::manager::{ControlPlane, ElectionBackend, Mode, Raft};
use crate::settings::peers::named_peers;
use crate::text::{quote, words};

impl Reader<'_> {
    pub(super) fn election(&mut self, mode: Mode, vips: &[IpAddr]) -> ElectionBackend {
        match self.settings.text("vip_leaderelectiontype") {
            "raft" => ElectionBackend::Raft(self.raft()),
            "etcd" => ElectionBackend::Etcd(self.etcd()),
            "vrrp" => ElectionBackend::Vrrp(Box::new(self.vrrp(mode, vips))),
            _ => ElectionBackend::Lease,
        }
    }

    pub(super) fn preferred_node(&mut self, plane: &ControlPlane) -> Option<PreferredNode> {
        let name = self.non_empty("cp_preferred_node").map(|name| name.trim().to_lowercase());
        let failback = Some(self.seconds("cp_failback_seconds")).filter(|it| !it.is_zero());
        if name.is_some() && (plane.agreement != ElectionBackend::Lease || !plane.elected) {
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

    fn etcd(&mut self) -> Endpoints {
        let urls = words::list(self.settings.text("etcdEndpoints")).map(ToOwned::to_owned);
        let urls: Vec<String> = urls.collect();
        if urls.is_empty() {
            let message = "missing; set the etcd endpoints, e.g. https://10.0.0.1:2379";
            self.refuse("etcdEndpoints", message);
        }
        let file = |name| self.non_empty(name).map(PathBuf::from);
        let (certificate, key) = (file("etcdCert"), file("etcdKey"));
        let authority = file("etcdCACert");
        if certificate.is_some() != key.is_some() {
            self.refuse("etcdCert", "must be set together with --etcdKey");
        }
        Endpoints { urls, authority, certificate, key }
    }

    fn raft(&mut self) -> Raft {
        let s = self.settings;
        let port = s.number("vip_peerport");
        let peers = named_peers(s.text("vip_peers"), port).unwrap_or_else(|message| {
            self.refuse("vip_peers", message);
            Vec::new()
        });
        let state_dir = PathBuf::from(s.text("vip_statedir"));
        if !state_dir.is_absolute() {
            let message =
                format!("{} is invalid: expected an absolute path", quote(s.text("vip_statedir")));
            self.refuse("vip_statedir", message);
        }
        let secret = match s.text("vip_secret") {
            "" => SecretSource::File(state_dir.join("secret")),
            text => match text.parse() {
                Ok(secret) => SecretSource::Text(secret),
                Err(error) => {
                    let error: kube_vip_types::quorum::SecretError = error;
                    let said = error.to_string();
                    self.refuse("vip_secret", said.trim_start_matches("secret: "));
                    SecretSource::Environment
                }
            },
        };
        let secret_object =
            self.non_empty("vip_secretname").map(|text| match text.split_once('/') {
                Some((namespace, name)) => (Some(namespace.to_owned()), name.to_owned()),
                None => (None, text),
            });
        let first = s.is_on("vip_startleader");
        Raft { first, peers, secret, secret_object, state_dir }
    }

    fn vrrp(&mut self, mode: Mode, vips: &[IpAddr]) -> Group {
        let s = self.settings;
        if mode != Mode::Arp || s.is_on("vip_ddns") {
            self.refuse(
                "vip_leaderelectiontype",
                "vrrp requires --arp, and does not support --ddns",
            );
        }
        let mut group = Group {
            version: if s.text("vrrp_version") == "3" { Version::V3 } else { Version::V2 },
            priority: s.number("vrrp_priority"),
            interval: Duration::from_millis(
                words::milliseconds(s.text("vrrp_interval")).unwrap_or(0),
            ),
            password: self.non_empty("vrrp_password").map(|text| Password::new(&text)),
            preempt_delay: s.is_on("vrrp_preempt").then_some(Duration::ZERO),
            ..Group::new(s.number("vrrp_id"), vips.to_vec())
        };
        for word in words::list(s.text("vrrp_peers")) {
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
