//! The sample configuration and manifest.

/// The output of `kube-vip sample config`.
pub const SAMPLE: &str = include_str!("sample.yaml");

/// The output of `kube-vip sample manifest`.
pub const MANIFEST: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../manifests/static-pod.yaml"));
