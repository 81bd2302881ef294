//! Configuration parsing and validation, and manifest generation.
//!
//! | module | content |
//! |---|---|
//! | [`config`] | the configuration as plain data, and its validation rules |
//! | [`mod@file`] | the format of the file for plain hosts |
//! | [`settings`] | flags, variables and file keys of `kube-vip manager` |
//! | [`manifest`] | Kubernetes manifests made from settings |
//! | [`wireguard`] | the format of the Secret with WireGuard tunnels |
//! | [`text`] | shared parsing helpers: encodings, YAML, quoting, "did you mean" |

#![forbid(unsafe_code)]

pub mod config;
pub mod file;
pub mod instance;
pub mod manifest;
pub mod settings;
pub mod text;
pub mod wireguard;
