//! The file of a plain host: read and checked as a whole, so that all mistakes are named at once.

mod balancers;
mod forwarding;
mod given;
mod health;
mod http;
mod limits;
mod pages;
mod parse;
mod peers;
mod quorum;
mod reader;
mod render;
mod retired;
mod sample;
mod source_ranges;
mod top;
mod uplinks;

pub use given::{Given, Key};
pub use sample::{MANIFEST, SAMPLE};

#[cfg(test)]
mod given_tests;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
