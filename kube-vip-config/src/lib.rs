//! What users write, and the configuration that it comes to.
//!
//! | module | content |
//! |---|---|
//! | [`config`] | the configuration as plain data, and the rules that hold for it whatever its source |
//! | [`mod@file`] | the format of the file for plain hosts |
//! | [`settings`] | flags, variables and file keys of `kube-vip manager` |
//! | [`manifest`] | Kubernetes manifests made from settings |
//! | [`wireguard`] | the format of the Secret with WireGuard tunnels |
//! | [`text`] | what both readers share: encodings, YAML, quoting, "did you mean" |

#![forbid(unsafe_code)]

pub mod config;
pub mod file;
pub mod instance;
pub mod manifest;
pub mod settings;
pub mod text;
pub mod wireguard;
