//! Release files on a minimal Debian under systemd, without this repository.

mod container;
mod install;
mod roots;
