//! Decodes UTF-8 and UTF-16 files.

use std::borrow::Cow;

#[derive(Debug, thiserror::Error)]
#[error("not UTF-8 text; save the file as UTF-8")]
pub struct DecodeError {
    /// The 1-based line of the first invalid byte.
    pub line: u64,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, as Windows tools write it.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        let valid = text.chars().take_while(|c| *c != char::REPLACEMENT_CHARACTER);
        return Err(DecodeError { line: 1 + valid.filter(|c| *c == '\n').count() as u64 });
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf_8_and_utf_16_files_are_decoded() {
        let wanted = "vip: 10.0.0.100 # über\n";
        let with = |mark: u16, write: fn(u16) -> [u8; 2]| -> Vec<u8> {
            [mark].into_iter().chain(wanted.encode_utf16()).flat_map(write).collect()
        };
        let little = with(0xfeff, u16::to_le_bytes);
        for bytes in [wanted.as_bytes(), &little, &with(0xfeff, u16::to_be_bytes)] {
            assert_eq!(decode(bytes).unwrap(), wanted, "{bytes:?}");
        }
        assert_eq!(decode(&little[..little.len() - 1]).unwrap_err().line, 1);
        assert_eq!(decode(b"a: 1\nb: \xfc\n").unwrap_err().line, 2);
    }
}
