//! The settings that decide how an installation behaves beside other load balancers.

use kube_vip_types::Installation;

use super::{Origin, Settings};

/// What happens to the Services of another load balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Takeover {
    /// They stay with it, even after it has stopped.
    Never,
    /// They are taken as soon as it has stopped.
    Requested,
    /// The manifest may be Go kube-vip's, whose agents these replace one by one.
    Implied,
}

impl Settings {
    /// An invalid name is among the [`problems`](Self::problems), and counts as none here.
    pub fn installation(&self) -> Installation {
        Installation::new(self.text("svc_installation")).unwrap_or_default()
    }

    /// Whether this installation takes over the Services of another load balancer that has stopped. If `svc_takeover`
    /// is unset, the unnamed installation gets `Implied`, because it may be replacing Go kube-vip's agents.
    pub(crate) fn takeover(&self) -> Takeover {
        if self.is_on("svc_takeover") {
            return Takeover::Requested;
        }

        let is_unset = self.value("svc_takeover").origin == Origin::Default;
        if is_unset && self.installation().name().is_none() {
            return Takeover::Implied;
        }
        Takeover::Never
    }
}
