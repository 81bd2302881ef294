//! The settings that decide how an installation behaves beside other load balancers.

use kube_vip_types::Installation;

use super::{Origin, Settings};

/// What happens to the Services of another load balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takeover {
    /// They stay with it, even after it has stopped.
    Never,
    /// They are taken as soon as it has stopped.
    Requested,
    /// The manifest may be Go kube-vip's, whose agents these replace one by one.
    Implied,
}

impl Settings {
    /// The installation that `svc_installation` names. An invalid name gives the unnamed installation here, and is
    /// reported in [`problems`](Self::problems).
    pub fn installation(&self) -> Installation {
        Installation::new(self.text("svc_installation")).unwrap_or_default()
    }

    /// Whether this installation takes over the Services of another load balancer that has stopped. If neither
    /// `svc_takeover` nor an installation name is set, a takeover is `Implied`, because these agents may be replacing
    /// those of Go kube-vip.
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
