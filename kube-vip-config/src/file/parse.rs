//! From the content of a file to a configuration.

use super::{Given, top_level};
use crate::config::{Config, ConfigError};
use crate::text::MAX_FILE_BYTES;
use crate::text::encoding::{self, NotText};

impl Config {
    /// Reads and checks the text of a file. `source` names the file in messages; `host` is this
    /// host's name, for a single node that names no peers.
    ///
    /// # Errors
    /// Everything that is wrong with the text, in one error.
    pub fn parse(text: &str, source: &str, host: &str) -> Result<Self, ConfigError> {
        top_level::read(text, source, host, &Given::default())
    }

    /// As [`Config::parse`], for content that may be anything.
    ///
    /// # Errors
    /// As [`Config::parse`], and where the bytes are no text or too many.
    pub fn parse_bytes(bytes: &[u8], source: &str, host: &str) -> Result<Self, ConfigError> {
        Self::parse_given(bytes, source, host, &Given::default())
    }

    /// As [`Config::parse_bytes`], with what counts besides the file.
    ///
    /// # Errors
    /// As [`Config::parse_bytes`].
    pub fn parse_given(
        bytes: &[u8],
        source: &str,
        host: &str,
        given: &Given,
    ) -> Result<Self, ConfigError> {
        if bytes.len() > MAX_FILE_BYTES {
            let message = format!("the file is larger than {} MiB", MAX_FILE_BYTES >> 20);
            return Err(ConfigError::whole(source, None, message));
        }
        match encoding::text(bytes) {
            Ok(text) => top_level::read(&text, source, host, given),
            Err(NotText { line, message }) => Err(ConfigError::whole(source, Some(line), message)),
        }
    }
}
