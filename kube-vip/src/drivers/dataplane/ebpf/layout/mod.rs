//! Describes the fields of map keys and values. Each agent pins this description with its maps, so that another
//! version can [`convert`] their entries.
//!
//! The text format is stable. Each line has a map name, `key` or `value`, and a field's byte offset, size and name.
//!
//! ```text
//! FLOWS4 value 4 2 port
//! ```

mod convert;
mod types;

use std::collections::BTreeMap;
use std::fmt;

pub(crate) use self::convert::{Conversion, ConversionError};
pub(crate) use self::types::Types;

/// A field of a key or value. Nested fields have dotted names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Field {
    /// Empty if the key or value is a scalar.
    pub(crate) name: String,
    /// In bytes.
    pub(crate) offset: usize,
    /// In bytes.
    pub(crate) size: usize,
}

/// The key and value fields of a map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Elements {
    pub(crate) key: Vec<Field>,
    pub(crate) value: Vec<Field>,
}

/// The layouts of all maps, by map name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) maps: BTreeMap<String, Elements>,
}

impl Layout {
    /// Parses the description of the maps' layouts; `None` if it is invalid. Each line describes one field, as `<map>
    /// <key|value> <offset> <size> <name>`.
    pub(crate) fn read(text: &str) -> Option<Self> {
        let mut maps = BTreeMap::<String, Elements>::new();
        for line in text.lines() {
            let mut words = line.splitn(5, ' ');
            let map = words.next()?;
            let part = words.next()?;
            let offset = words.next()?.parse().ok()?;
            let size = words.next()?.parse().ok()?;
            let field = Field { name: words.next()?.to_owned(), offset, size };

            let elements = maps.entry(map.to_owned()).or_default();
            match part {
                "key" => elements.key.push(field),
                "value" => elements.value.push(field),
                _ => return None,
            }
        }
        Some(Self { maps })
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (map, elements) in &self.maps {
            for (part, fields) in [("key", &elements.key), ("value", &elements.value)] {
                for Field { name, offset, size } in fields {
                    writeln!(f, "{map} {part} {offset} {size} {name}")?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fields() -> impl Strategy<Value = Vec<Field>> {
        let field = ("[a-z_.0-9]{0,12}", 0_usize..9000, 1_usize..9000)
            .prop_map(|(name, offset, size)| Field { name, offset, size });
        proptest::collection::vec(field, 1..8)
    }

    proptest! {
        #[test]
        fn a_layout_round_trips_through_text(
            maps in proptest::collection::btree_map("[A-Z_0-9]{1,14}", (fields(), fields()), 0..6)
        ) {
            let maps = maps.into_iter().map(|(map, (key, value))| (map, Elements { key, value }));
            let layout = Layout { maps: maps.collect() };
            prop_assert_eq!(Layout::read(&layout.to_string()), Some(layout));
        }

        #[test]
        fn parsing_arbitrary_text_never_panics(text in "[A-Z a-z0-9\n]{0,80}") {
            let _ = Layout::read(&text);
        }
    }

    #[test]
    fn a_malformed_line_is_rejected() {
        assert!(Layout::read("FLOWS4 value 4 2 port\n").is_some());
        for text in ["FLOWS4 value 4 2", "FLOWS4", "FLOWS4 other 4 2 port", "FLOWS4 key 4 x port"] {
            assert_eq!(Layout::read(text), None, "{text}");
        }
    }
}
