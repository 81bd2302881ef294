//! Reports ignored settings, and unsupported ones that prevent startup.

use super::read::forwarding;
use super::resolve::{Problem, Settings};
use super::setting::State;
use crate::text::{looks_like_a_name, quote, words};

impl Settings {
    /// A warning for each setting that is set but has no effect.
    pub fn without_effect(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for value in self.values() {
            if value.is_changed()
                && let State::Needless(why) = value.setting.state
            {
                lines.push(format!("{}: {why}", value.place()));
            }
        }

        if self.is_on("lb_enable") {
            self.warn_about_balancer(&mut lines);
        }
        if self.is_on("svc_enable") {
            self.warn_about_services(&mut lines);
        }
        self.warn_about_addresses(&mut lines);
        lines
    }

    /// Adds a warning to `lines` for each setting of the control plane's load balancer that is ignored.
    fn warn_about_balancer(&self, lines: &mut Vec<String>) {
        let method = self.value("lb_fwdmethod");
        if forwarding(&method.text).is_none() {
            let origin = method.place();
            let shown = quote(&method.text);
            lines.push(format!("{origin}: {shown} is not a known forwarding method; using auto"));
        }

        if self.text("vip_leaderelectiontype") == "etcd" {
            let origin = self.value("lb_enable").place();
            let why = "has no effect with etcd election, which provides no node list";
            lines.push(format!("{origin}: {why}"));
        }
    }

    /// Adds a warning to `lines` for each setting that has no effect when Services are enabled.
    fn warn_about_services(&self, lines: &mut Vec<String>) {
        let has_control_plane = self.is_on("cp_enable");
        let election = self.text("vip_leaderelectiontype");
        if has_control_plane && election != "kubernetes" {
            let origin = self.value("svc_enable").place();
            lines.push(format!(
                "{origin}: has no effect with {election} election; run a separate agent for Services"
            ));
        }
        if !has_control_plane && election != "kubernetes" {
            let origin = self.value("vip_leaderelectiontype").place();
            lines.push(format!("{origin}: has no effect without cp_enable; Services use Leases"));
        }

        let address = self.value("address");
        if !has_control_plane && !address.text.is_empty() {
            let origin = address.place();
            lines.push(format!("{origin}: has no effect without cp_enable (--controlplane)"));
        }
    }

    /// Adds a warning to `lines` if `vip_ddns` or `vip_subnet` is set but has no effect.
    fn warn_about_addresses(&self, lines: &mut Vec<String>) {
        let mut vips =
            words::list(self.text("address")).chain(words::list(self.text("vip_address")));
        let has_dns_name = self.is_on("cp_enable") && vips.any(looks_like_a_name);
        if self.is_on("vip_ddns") && !has_dns_name {
            lines.push(format!(
                "{}: has no effect without a DNS name in address",
                self.value("vip_ddns").place()
            ));
        }

        let subnet = self.value("vip_subnet");
        if !self.is_on("svc_enable") && words::list(&subnet.text).any(is_network_prefix) {
            lines.push(format!("{}: VIPs are always assigned as /32 or /128", subnet.place()));
        }
    }

    /// An error for each unsupported setting that is enabled.
    pub fn unfinished(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for value in self.values() {
            if value.is_changed()
                && let State::Replaced(why) = value.setting.state
            {
                problems.push(Problem { place: value.place(), message: why.to_owned() });
            }
        }
        problems
    }
}

/// Whether the word is a prefix length other than that of a single address.
fn is_network_prefix(word: &str) -> bool {
    let length = word.trim_start_matches('/').parse::<u8>();
    length.is_ok_and(|length| length != 32 && length != 128)
}
