//! Reports ignored settings, and unsupported ones that prevent startup.

use super::read::parse_forwarding;
use super::resolve::{Problem, Settings};
use super::setting::State;
use crate::text::{looks_like_a_name, quote, words};

impl Settings {
    /// A warning for each setting that is set but has no effect.
    pub fn without_effect(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for value in self.values() {
            if value.is_changed()
                && let State::Needless(why) = value.setting.state
            {
                warnings.push(format!("{}: {why}", value.place()));
            }
        }

        if self.is_on("lb_enable") {
            self.warn_about_balancer(&mut warnings);
        }
        if self.is_on("svc_enable") {
            self.warn_about_services(&mut warnings);
        }
        self.warn_about_addresses(&mut warnings);
        warnings
    }

    /// Adds a warning for each setting of the control plane's load balancer that is ignored.
    fn warn_about_balancer(&self, warnings: &mut Vec<String>) {
        let method = self.value("lb_fwdmethod");
        if parse_forwarding(&method.text).is_none() {
            let place = method.place();
            let shown = quote(&method.text);
            warnings.push(format!("{place}: {shown} is not a known forwarding method; using auto"));
        }

        if self.text("vip_leaderelectiontype") == "etcd" {
            let place = self.value("lb_enable").place();
            let why = "has no effect with etcd election, which provides no node list";
            warnings.push(format!("{place}: {why}"));
        }
    }

    /// Adds a warning for each setting that has no effect when Services are enabled.
    fn warn_about_services(&self, warnings: &mut Vec<String>) {
        let has_control_plane = self.is_on("cp_enable");
        let election = self.text("vip_leaderelectiontype");
        if has_control_plane && election != "kubernetes" {
            let place = self.value("svc_enable").place();
            warnings.push(format!(
                "{place}: has no effect with {election} election; run a separate agent for Services"
            ));
        }
        if !has_control_plane && election != "kubernetes" {
            let place = self.value("vip_leaderelectiontype").place();
            warnings.push(format!("{place}: has no effect without cp_enable; Services use Leases"));
        }

        let address = self.value("address");
        if !has_control_plane && !address.text.is_empty() {
            let place = address.place();
            warnings.push(format!("{place}: has no effect without cp_enable (--controlplane)"));
        }
    }

    /// Adds a warning if `vip_ddns` or `vip_subnet` is set but has no effect. Each begins with the place where the user
    /// has set the value.
    fn warn_about_addresses(&self, warnings: &mut Vec<String>) {
        let mut addresses =
            words::list(self.text("address")).chain(words::list(self.text("vip_address")));
        let has_dns_name = self.is_on("cp_enable") && addresses.any(looks_like_a_name);
        if self.is_on("vip_ddns") && !has_dns_name {
            warnings.push(format!(
                "{}: has no effect without a DNS name in address",
                self.value("vip_ddns").place()
            ));
        }

        // A prefix other than /32 or /128 applies only to the VLAN links of Services, so it has no effect without them.
        let subnet = self.value("vip_subnet");
        if !self.is_on("svc_enable") && words::list(&subnet.text).any(is_subnet_prefix_length) {
            warnings.push(format!("{}: VIPs are always assigned as /32 or /128", subnet.place()));
        }
    }

    /// Returns an error for each unsupported ("unfinished") setting that the user has enabled. Such a setting has been
    /// replaced by something else, which the message names.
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
fn is_subnet_prefix_length(word: &str) -> bool {
    let length = word.trim_start_matches('/').parse::<u8>();
    length.is_ok_and(|length| length != 32 && length != 128)
}
