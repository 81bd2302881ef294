//! Reports Service annotations that have no effect: unknown names and invalid booleans.

use kube_vip_kubernetes::services::{Annotations, Service};

use crate::config::ServiceCondition;
use crate::text::{nearest, quote};

/// One warning for each unknown or invalid annotation.
pub(super) fn warnings(service: &Service) -> impl Iterator<Item = ServiceCondition> {
    let annotations = &service.annotations;
    let mut messages = Vec::new();

    for name in &service.unknown {
        let why = match nearest(name, Annotations::NAMES) {
            Some(meant) => format!("is not known; did you mean kube-vip.io/{meant}?"),
            None => "is not known".to_owned(),
        };
        messages.push(format!("the annotation kube-vip.io/{name} {why}"));
    }

    for (name, text) in annotations.invalid_switches() {
        messages.push(format!(
            "the annotation kube-vip.io/{name} is {}, which is neither true nor false, so it is \
             ignored",
            quote(text)
        ));
    }

    if annotations.is_on("egress-strict") && !annotations.is_on("egress") {
        let message = "kube-vip.io/egress-strict has no effect; also set kube-vip.io/egress";
        messages.push(message.to_owned());
    }

    messages.into_iter().map(|message| ServiceCondition::new("AnnotationUnclear", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ineffective_annotations_are_reported() {
        let of = |unknown: &[&str], annotations: &[(&str, &str)]| {
            let service = Service {
                unknown: unknown.iter().map(|it| (*it).into()).collect(),
                annotations: annotations.iter().copied().collect(),
                ..Service::default()
            };
            warnings(&service).map(|condition| condition.text).collect::<Vec<_>>()
        };
        assert_eq!(of(&[], &[("ignore", "True"), ("flush-conntrack", "0")]), [] as [&str; 0]);
        for (name, expected) in [
            ("loadBalancerIPs", "is not known; did you mean kube-vip.io/loadbalancerIPs?"),
            ("colour", "is not known"),
        ] {
            assert_eq!(of(&[name], &[]), [format!("the annotation kube-vip.io/{name} {expected}")]);
        }
        let reported = of(&[], &[("ignore", "yes")]);
        assert!(
            reported[0].contains("kube-vip.io/ignore is \"yes\", which is neither"),
            "{reported:?}"
        );
    }
}
