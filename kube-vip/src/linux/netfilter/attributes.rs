//! Encodes and parses netlink attributes for nftables, whose integers are big-endian.

use super::nfta;

/// Set on an attribute that is made of others (`NLA_F_NESTED`).
pub(super) const NESTED: u16 = 1 << 15;
/// The size of `struct nlattr`.
const HEADER: usize = 4;

/// Appends attributes to a buffer.
pub(super) struct Attributes<'b>(pub(super) &'b mut Vec<u8>);

impl Attributes<'_> {
    pub(super) fn bytes(&mut self, kind: u16, value: &[u8]) -> &mut Self {
        self.append(kind, |out| out.0.extend(value))
    }

    /// Appends a NUL-terminated string.
    pub(super) fn text(&mut self, kind: u16, value: &str) -> &mut Self {
        self.append(kind, |out| {
            out.0.extend(value.as_bytes());
            out.0.push(0);
        })
    }

    pub(super) fn u32(&mut self, kind: u16, value: u32) -> &mut Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(super) fn u64(&mut self, kind: u16, value: u64) -> &mut Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(super) fn nest(&mut self, kind: u16, inner: impl FnOnce(&mut Attributes<'_>)) -> &mut Self {
        self.append(kind | NESTED, inner)
    }

    /// Appends a netlink attribute of type `kind`, whose content `write_content` writes. Its header is filled in
    /// afterwards, once the length is known.
    fn append(&mut self, kind: u16, write_content: impl FnOnce(&mut Attributes<'_>)) -> &mut Self {
        let buffer = &mut *self.0;
        let start = buffer.len();
        buffer.extend([0; HEADER]);
        write_content(&mut Attributes(buffer));

        // The header has two 16-bit fields: the length without padding, and the type.
        let length = (buffer.len() - start) as u16;
        buffer[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        buffer[start + 2..start + HEADER].copy_from_slice(&kind.to_ne_bytes());
        pad(buffer);
        self
    }
}

/// Iterates over netlink attributes, and yields the type (without its flags) and content of each. It stops at the first
/// malformed one.
pub(super) fn all(mut attributes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    /// `NLA_F_NESTED` and `NLA_F_NET_BYTEORDER`.
    const FLAGS: u16 = 0xc000;

    std::iter::from_fn(move || {
        // The header has two 16-bit fields: the length, which includes the header, and the type.
        let length = usize::from(u16::from_ne_bytes(*attributes.first_chunk()?));
        let kind = u16::from_ne_bytes(*attributes.get(2..)?.first_chunk()?);
        let content = attributes.get(HEADER..length)?;

        // The next attribute starts at a multiple of four bytes.
        attributes = attributes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & !FLAGS, content))
    })
}

/// The content of the first attribute of that kind.
pub(super) fn find(attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    all(attributes).find(|(kind, _)| *kind == wanted).map(|(_, content)| content)
}

pub(super) fn number(attributes: &[u8], kind: u16) -> Option<u32> {
    Some(u32::from_be_bytes(*find(attributes, kind)?.first_chunk()?))
}

pub(super) fn number64(attributes: &[u8], kind: u16) -> Option<u64> {
    Some(u64::from_be_bytes(*find(attributes, kind)?.first_chunk()?))
}

pub(super) fn text(attributes: &[u8], kind: u16) -> Option<&str> {
    std::ffi::CStr::from_bytes_until_nul(find(attributes, kind)?).ok()?.to_str().ok()
}

/// The `NFTA_DATA_VALUE` nested in an attribute.
pub(super) fn data(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    find(find(attributes, kind)?, nfta::DATA_VALUE)
}

/// Pads to netlink's four-byte alignment.
pub(super) fn pad(bytes: &mut Vec<u8>) {
    bytes.resize(bytes.len().next_multiple_of(4), 0);
}
