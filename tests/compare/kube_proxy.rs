//! One test for each mode. `cargo xtask test` has time for two of them.

use anyhow::Result;

use crate::comparison::compare;
use crate::plan::Mode;

#[test]
fn tc() -> Result<()> {
    compare(Mode::Tc)
}

#[test]
#[ignore = "`cargo xtask compare` runs it"]
fn xdp() -> Result<()> {
    compare(Mode::Xdp)
}

#[test]
#[ignore = "`cargo xtask compare` runs it"]
fn election() -> Result<()> {
    compare(Mode::Election)
}

#[test]
#[ignore = "`cargo xtask compare` runs it"]
fn bgp() -> Result<()> {
    compare(Mode::Bgp)
}

#[test]
fn no_bpf() -> Result<()> {
    compare(Mode::NoBpf)
}

#[test]
#[ignore = "`cargo xtask compare` runs it"]
fn no_bpf_election() -> Result<()> {
    compare(Mode::NoBpfElection)
}
