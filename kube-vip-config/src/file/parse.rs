//! Entry points for parsing a configuration file.

use super::{Overrides, top_level};
use crate::config::{Config, ConfigError};
use crate::text::MAX_FILE_BYTES;
use crate::text::decode;

impl Config {
    /// Parses and validates a file, reporting all errors. `source` names the file in messages; `host` is the default
    /// peer id with `singleNode`.
    pub fn parse(text: &str, source: &str, host: &str) -> Result<Self, ConfigError> {
        top_level::read(text, source, host, &Overrides::default())
    }

    /// Like [`Config::parse`], but first checks the size and encoding.
    pub fn parse_bytes(bytes: &[u8], source: &str, host: &str) -> Result<Self, ConfigError> {
        Self::parse_given(bytes, source, host, &Overrides::default())
    }

    /// Like [`Config::parse_bytes`], with overrides from flags and variables.
    pub fn parse_given(
        bytes: &[u8],
        source: &str,
        host: &str,
        given: &Overrides,
    ) -> Result<Self, ConfigError> {
        if bytes.len() > MAX_FILE_BYTES {
            let message = format!("the file is larger than {} MiB", MAX_FILE_BYTES >> 20);
            return Err(ConfigError::whole(source, None, message));
        }
        let text = decode(bytes)
            .map_err(|error| ConfigError::whole(source, Some(error.line), error.to_string()))?;
        top_level::read(&text, source, host, given)
    }
}
