//! Decodes UTF-8 and UTF-16 files.

use std::borrow::Cow;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DecodeError {
    /// The 1-based line of the first invalid byte.
    pub(crate) line: u64,
    /// The error and its remedy.
    pub(crate) message: String,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark.
pub fn decode(bytes: &[u8]) -> Option<Cow<'_, str>> {
    text(bytes).ok()
}

/// Decodes a file as UTF-8, or as UTF-16 if it starts with that byte order mark, as files from Windows tools do. The
/// error names the first invalid line.
pub(crate) fn text(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    let units = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16_units(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16_units(rest, u16::from_be_bytes),
        _ => return utf8(bytes).map(Cow::Borrowed),
    };

    let mut text = String::with_capacity(bytes.len() / 2);
    for character in char::decode_utf16(units) {
        let Ok(character) = character else {
            let message = "invalid UTF-16; save the file as UTF-8".to_owned();
            return Err(DecodeError { line: line_after(text.as_bytes()), message });
        };
        text.push(character);
    }
    Ok(Cow::Owned(text))
}

/// Splits bytes into UTF-16 code units. A trailing odd byte becomes a lone surrogate, so that decoding fails there.
fn utf16_units(bytes: &[u8], from_bytes: fn([u8; 2]) -> u16) -> impl Iterator<Item = u16> {
    const LONE_SURROGATE: u16 = 0xdc00;

    bytes.chunks(2).map(move |pair| pair.try_into().map_or(LONE_SURROGATE, from_bytes))
}

fn utf8(bytes: &[u8]) -> Result<&str, DecodeError> {
    str::from_utf8(bytes).map_err(|error| {
        let invalid_byte = bytes[error.valid_up_to()];
        let line = line_after(&bytes[..error.valid_up_to()]);
        let message = format!("byte {invalid_byte:#04x} is not UTF-8 text; save the file as UTF-8");
        DecodeError { line, message }
    })
}

/// The 1-based number of the line in which `text` ends.
fn line_after(text: &[u8]) -> u64 {
    1 + text.iter().filter(|byte| **byte == b'\n').count() as u64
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
            assert_eq!(text(bytes).unwrap(), wanted, "{bytes:?}");
        }
        let cut = text(&little[..little.len() - 1]).unwrap_err();
        assert_eq!((cut.line, cut.message.contains("UTF-16")), (1, true));
        let latin = text(b"a: 1\nb: \xfc\n").unwrap_err();
        assert_eq!(latin.line, 2);
        assert_eq!(latin.message, "byte 0xfc is not UTF-8 text; save the file as UTF-8");
    }
}
