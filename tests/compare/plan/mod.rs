//! What a run does: modes, sequences of operations, and the states that they lead to. No I/O.

pub(crate) mod generate;
pub(crate) mod sequence;
pub(crate) mod settings;
pub(crate) mod shrink;
pub(crate) mod state;
pub(crate) mod surroundings;
pub(crate) mod syntax;

/// The configuration of our agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Mode {
    Tc,
    Xdp,
    Election,
    Bgp,
    NoBpf,
    NoBpfElection,
}

impl Mode {
    pub(crate) fn has_bpf(self) -> bool {
        !matches!(self, Self::NoBpf | Self::NoBpfElection)
    }

    pub(crate) fn elects_per_service(self) -> bool {
        matches!(self, Self::Election | Self::NoBpfElection)
    }
}
