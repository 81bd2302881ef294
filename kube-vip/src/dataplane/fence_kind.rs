//! What ends the ownership of a host whose agent does not.

/// From the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Strength {
    /// Nothing.
    None,
    /// The VIP's lifetime as an address of this host: seconds.
    Lifetime,
    /// Rules of the packet filter, by the deadline.
    Rules,
    /// The kernel programs, by the deadline.
    Programs,
}

impl Strength {
    /// Good enough where hosts elect: the next owner begins when the deadline has passed.
    pub fn keeps_deadlines(self) -> bool {
        self >= Self::Rules
    }
}
