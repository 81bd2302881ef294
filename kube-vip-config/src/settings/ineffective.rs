//! Reports ignored settings, and unsupported ones that prevent startup.

use super::read::forwarding;
use super::resolve::{Problem, Settings, Value};
use super::setting::State;
use crate::text::{looks_like_a_name, quote, words};

impl Settings {
    /// A warning for each setting that is set but has no effect.
    pub fn without_effect(&self) -> Vec<String> {
        let changed = self.values().iter().filter(|value| value.is_changed());
        let line = |value: &Value| match value.setting.state {
            State::Needless(why) => Some(format!("{}: {why}", value.place())),
            _ => None,
        };
        let mut lines: Vec<String> = changed.filter_map(line).collect();
        let method = self.value("lb_fwdmethod");
        if self.is_on("lb_enable") && forwarding(&method.text).is_none() {
            let (origin, shown) = (method.place(), quote(&method.text));
            lines.push(format!("{origin}: {shown} is not a known forwarding method; using auto"));
        }
        if self.is_on("lb_enable") && self.text("vip_leaderelectiontype") == "etcd" {
            let origin = self.value("lb_enable").place();
            let why = "has no effect with etcd election, which provides no node list";
            lines.push(format!("{origin}: {why}"));
        }
        let agreement = self.text("vip_leaderelectiontype");
        if self.is_on("svc_enable") && self.is_on("cp_enable") && agreement != "kubernetes" {
            let origin = self.value("svc_enable").place();
            lines.push(format!(
                "{origin}: has no effect with {agreement} election; run a separate agent for Services"
            ));
        }
        if self.is_on("svc_enable") && !self.is_on("cp_enable") && agreement != "kubernetes" {
            let origin = self.value("vip_leaderelectiontype").place();
            lines.push(format!("{origin}: has no effect without cp_enable; Services use Leases"));
        }
        let address = self.value("address");
        if self.is_on("svc_enable") && !self.is_on("cp_enable") && !address.text.is_empty() {
            let origin = address.place();
            lines.push(format!("{origin}: has no effect without cp_enable (--controlplane)"));
        }
        let mut vips = words::list(&address.text).chain(words::list(self.text("vip_address")));
        if self.is_on("vip_ddns") && !(self.is_on("cp_enable") && vips.any(looks_like_a_name)) {
            lines.push(format!(
                "{}: has no effect without a DNS name in address",
                self.value("vip_ddns").place()
            ));
        }
        let subnet = self.value("vip_subnet");
        let part = |word: &str| {
            word.trim_start_matches('/').parse().is_ok_and(|it: u8| ![32, 128].contains(&it))
        };
        if !self.is_on("svc_enable") && words::list(&subnet.text).any(part) {
            lines.push(format!("{}: VIPs are always assigned as /32 or /128", subnet.place()));
        }
        lines
    }

    /// An error for each unsupported setting that is enabled.
    pub fn unfinished(&self) -> Vec<Problem> {
        let changed = self.values().iter().filter(|value| value.is_changed());
        let problem = |value: &Value| match value.setting.state {
            State::Replaced(why) => Some(Problem { place: value.place(), message: why.to_owned() }),
            _ => None,
        };
        changed.filter_map(problem).collect()
    }
}
