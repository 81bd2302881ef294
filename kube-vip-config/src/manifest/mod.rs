//! Generates Kubernetes manifests from settings, in Go kube-vip's layout.

pub mod capabilities;
mod daemonset;
mod environment;
mod host_files;
mod image;
mod install;
mod passwords;
mod permissions;
mod pod;
mod rbac;
mod yaml;

pub use daemonset::daemonset;
pub use host_files::{kubeconfig_files, mount_host_paths};
pub use image::{DEFAULT_IMAGE, image};
pub use install::{install, install_narrow};
pub use passwords::{passwords, with_secret};
pub use pod::{Options, pod};
pub use rbac::{Feature, Rbac, rbac};
pub use yaml::to_yaml;

use crate::settings::Settings;

fn is_raft(settings: &Settings) -> bool {
    settings.text("vip_leaderelectiontype") == "raft"
}

/// The namespace of generated objects: `svc_namespace`, or `kube-system`.
fn namespace(settings: &Settings) -> &str {
    match settings.text("svc_namespace") {
        "" => "kube-system",
        namespace => namespace,
    }
}

/// The name of an installation's object, or `usual` if the installation has no name.
fn object_name(settings: &Settings, usual: &str) -> String {
    let installation = settings.installation();
    if installation.name().is_some() { installation.object_name() } else { usual.to_owned() }
}
