//! The mechanisms that end VIP ownership when an agent hangs or dies.

/// A fencing mechanism, ordered from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FenceMechanism {
    /// No fencing.
    None,
    /// The address expires after several seconds.
    Lifetime,
    /// nftables rules enforce the lease deadline.
    Rules,
    /// eBPF programs enforce the lease deadline.
    Programs,
}

impl FenceMechanism {
    /// Whether the kernel stops answering for a VIP as soon as its lease expires, by nftables rules or by eBPF
    /// programs. Elections need this, because the next owner starts at that moment.
    pub fn keeps_deadlines(self) -> bool {
        matches!(self, Self::Rules | Self::Programs)
    }
}
