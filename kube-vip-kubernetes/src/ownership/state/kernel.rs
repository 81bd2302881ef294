//! The interface to the kernel's fence.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crate::lease::Term;

/// The fence, per address.
pub trait Kernel {
    /// Time since boot, the clock of [`Term::until`].
    fn now(&self) -> Duration;

    /// Lets this node answer for an address until the term ends.
    ///
    /// # Errors
    /// The previous term still applies.
    fn offer(&mut self, address: &IpAddr, term: Term) -> io::Result<()>;

    /// Lets this node answer for each address until its term ends. Tries all of them, and returns the first error.
    ///
    /// # Errors
    ///
    /// Some addresses have kept their previous deadline.
    fn offer_all(&mut self, terms: &[(IpAddr, Term)]) -> io::Result<()> {
        terms.iter().map(|(address, term)| self.offer(address, *term)).fold(Ok(()), Result::and)
    }

    /// Stops this node from answering for an address.
    ///
    /// # Errors
    /// The previous term still applies.
    fn withdraw(&mut self, address: &IpAddr) -> io::Result<()>;

    /// Stops this node from answering for these addresses. Tries all of them, and returns the first error.
    ///
    /// # Errors
    ///
    /// The node still answers for some addresses, until their previous deadline.
    fn withdraw_all(&mut self, addresses: &[IpAddr]) -> io::Result<()> {
        addresses.iter().map(|address| self.withdraw(address)).fold(Ok(()), Result::and)
    }
}
