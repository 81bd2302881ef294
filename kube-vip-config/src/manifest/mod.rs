//! Kubernetes manifests made from settings, in the shape that the old program gave them.

pub mod capabilities;
mod daemonset;
mod environment;
mod image;
mod permissions;
mod pod;
mod rbac;
mod yaml;

pub use daemonset::daemonset;
pub use image::{DEFAULT_IMAGE, image};
pub use pod::{Options, pod};
pub use rbac::{Feature, Rbac, rbac};
pub use yaml::to_yaml;

use crate::settings::Settings;

/// Whether nodes elect among themselves.
fn is_raft(settings: &Settings) -> bool {
    settings.text("vip_leaderelectiontype") == "raft"
}

/// The namespace that everything is put into: where Services are served, if that is one.
fn namespace(settings: &Settings) -> &str {
    match settings.text("svc_namespace") {
        "" => "kube-system",
        namespace => namespace,
    }
}
