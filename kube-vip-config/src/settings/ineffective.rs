//! Settings that have no effect, and retired ones that prevent the start.

use super::read::forwarding;
use super::resolve::{Problem, Settings, Value};
use super::setting::State;
use crate::text::{looks_like_a_name, quote, words};

impl Settings {
    /// A line for each setting that was asked for and has no effect.
    pub fn without_effect(&self) -> Vec<String> {
        let changed = self.values().iter().filter(|value| value.is_changed());
        let line = |value: &Value| match value.setting.state {
            State::Needless(why) => Some(format!("{}: {why}", value.place())),
            _ => None,
        };
        let mut lines: Vec<String> = changed.filter_map(line).collect();
        let method = self.value("lb_fwdmethod");
        if self.is_on("lb_enable") && forwarding(&method.text).is_none() {
            let (place, shown) = (method.place(), quote(&method.text));
            lines.push(format!(
                "{place}: {shown} is no way known here; the best to each node is taken"
            ));
        }
        if self.is_on("lb_enable") && self.text("vip_leaderelectiontype") == "etcd" {
            let place = self.value("lb_enable").place();
            let why = "has no effect where nodes agree in etcd, which does not know them";
            lines.push(format!("{place}: {why}"));
        }
        let agreement = self.text("vip_leaderelectiontype");
        if self.is_on("svc_enable") && self.is_on("cp_enable") && agreement != "kubernetes" {
            let place = self.value("svc_enable").place();
            lines.push(format!(
                "{place}: has no effect where nodes agree by {agreement}; serve Services by an agent of \
                 their own"
            ));
        }
        let address = self.value("address");
        if self.is_on("svc_enable") && !self.is_on("cp_enable") && !address.text.is_empty() {
            let place = address.place();
            lines.push(format!(
                "{place}: is the control plane's, and has no effect without cp_enable (--controlplane)"
            ));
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
            lines.push(format!("{}: a virtual IP is always held as /32 or /128", subnet.place()));
        }
        lines
    }

    /// The retired settings that prevent the start.
    pub fn unfinished(&self) -> Vec<Problem> {
        let changed = self.values().iter().filter(|value| value.is_changed());
        let problem = |value: &Value| match value.setting.state {
            State::Replaced(why) => Some(Problem { place: value.place(), message: why.to_owned() }),
            _ => None,
        };
        changed.filter_map(problem).collect()
    }
}
