//! Runs rounds in two labs, and records what their clients see.

mod addresses;
mod burst;
mod client_process;
mod clients;
mod deployment;
mod faults;
mod ip;
mod manifests;
mod owners;
mod round;
mod servers;
mod side;
mod surroundings;

pub(crate) use round::Labs;
