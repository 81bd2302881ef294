//! Compares the reference model with the eBPF programs.

mod inner_maps;
pub(crate) mod kernel;
pub(crate) mod run;
pub(crate) mod show;
pub(crate) mod shrink;
mod values;
