//! The secret that all hosts share: 32 random bytes, written in base64 or hexadecimal digits.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use blake2::{Blake2s256, Digest as _};

const LENGTH: usize = 32;

/// A shared secret. It is never shown by `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; LENGTH]);

/// An invalid secret. Messages omit the input, which may be a real secret with a typo.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    #[error("secret: empty; generate one with `kube-vip secret` and use it on all hosts")]
    Empty,
    #[error(
        "secret: invalid character {character:?} at position {place}: expected base64 or \
         hexadecimal; generate one with `kube-vip secret`"
    )]
    Character {
        character: char,
        /// 1-based position of the character.
        place: usize,
    },
    #[error(
        "secret: {characters} characters do not encode 32 bytes (43 or 44 characters of \
         base64, or 64 hexadecimal digits); use the output of `kube-vip secret`, not a \
         password"
    )]
    Length { characters: usize },
    #[error("secret: all of its bytes are the same; generate one with `kube-vip secret`")]
    Trivial,
    #[error("secret: more than two given; list the new secret, followed by the one it replaces")]
    Many,
}

impl Secret {
    /// Generates a secret with the kernel's random number generator.
    pub fn random() -> Result<Self, getrandom::Error> {
        let mut bytes = [0; LENGTH];
        getrandom::fill(&mut bytes)?;
        Ok(Self(bytes))
    }

    /// Encodes the secret as base64.
    pub fn text(&self) -> String {
        STANDARD.encode(self.0)
    }

    /// Derives a number from the secret with a one-way hash. `purpose` is a domain separator.
    pub fn number(&self, purpose: &str) -> u64 {
        let digest = Blake2s256::new().chain_update(purpose).chain_update(self.0).finalize();
        digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// The pre-shared key of the handshake.
    pub fn bytes(&self) -> &[u8; LENGTH] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl FromStr for Secret {
    type Err = SecretError;

    /// Parses a secret in hexadecimal or base64. One whose bytes are all equal is refused as a placeholder.
    fn from_str(text: &str) -> Result<Self, SecretError> {
        let text = text.trim();
        if text.is_empty() {
            return Err(SecretError::Empty);
        }

        for (index, character) in text.chars().enumerate() {
            let is_allowed = character.is_ascii_alphanumeric() || "+/-_=".contains(character);
            if !is_allowed {
                return Err(SecretError::Character { character, place: index + 1 });
            }
        }

        let bytes =
            if text.len() == 2 * LENGTH { decode_hexadecimal(text) } else { decode_base64(text) };
        let bytes = bytes.and_then(|bytes| <[u8; LENGTH]>::try_from(bytes).ok());
        let Some(bytes) = bytes else {
            return Err(SecretError::Length { characters: text.len() });
        };

        if bytes.iter().all(|byte| *byte == bytes[0]) {
            return Err(SecretError::Trivial);
        }
        Ok(Self(bytes))
    }
}

/// Decodes pairs of hexadecimal digits; `None` if one has another character.
fn decode_hexadecimal(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let (pairs, _) = text.as_bytes().as_chunks();
    for &[high, low] in pairs {
        let high = char::from(high).to_digit(16)?;
        let low = char::from(low).to_digit(16)?;
        bytes.push((high * 16 + low) as u8);
    }
    Some(bytes)
}

/// Decodes standard or URL-safe base64, with or without padding.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let bare = text.trim_end_matches('=');
    STANDARD_NO_PAD.decode(bare).or_else(|_| URL_SAFE_NO_PAD.decode(bare)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_round_trips_through_text() {
        let secret = Secret::random().unwrap();
        assert_eq!(secret.text().parse(), Ok(secret.clone()));
        assert_eq!(
            format!(" {}\n", secret.text().trim_end_matches('=')).parse(),
            Ok(secret.clone())
        );
        let hex: String = secret.bytes().iter().map(|byte| format!("{byte:02X}")).collect();
        assert_eq!(hex.parse(), Ok(secret.clone()));
        let url = secret.text().replace('+', "-").replace('/', "_");
        assert_eq!(url.parse(), Ok(secret.clone()));
        assert_ne!(Secret::random().unwrap(), secret);
        assert_eq!(format!("{secret:?}"), "Secret(..)");
    }

    #[test]
    fn errors_name_the_problem_without_the_secret() {
        let cases = [
            ("  ", "secret: empty; "),
            ("correct horse", "secret: invalid character ' ' at position 8"),
            ("swordfish", "secret: 9 characters do not encode 32 bytes"),
            (&"ab".repeat(31), "secret: 62 characters"),
            (&"zz".repeat(32), "secret: 64 characters"),
            (&"00".repeat(32), "secret: all of its bytes are the same"),
        ];
        for (text, begins) in cases {
            let error = text.parse::<Secret>().unwrap_err().to_string();
            assert!(error.starts_with(begins), "{error}");
            assert!(text.trim().is_empty() || !error.contains(text), "{error}");
        }
    }
}
