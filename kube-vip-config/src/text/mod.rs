//! Helpers for decoding, parsing and quoting user input.

mod encoding;
pub(crate) mod hosts;
mod input;
mod nearest;
mod quote;
pub mod words;
pub(crate) mod yaml;

pub use encoding::decode;
pub use hosts::{is_dns_name, looks_like_a_name};
pub use input::{MAX_FILE_BYTES, host_name, read_file};
pub use nearest::nearest;
pub use quote::quote;
pub(crate) use quote::shorten;
