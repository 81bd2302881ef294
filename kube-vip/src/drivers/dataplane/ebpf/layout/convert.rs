//! Converts map entries between layouts by field name. Removed fields are dropped, and new fields are zero.
//!
//! So a field must be renamed when its size or meaning changes, and zero in a new field must mean the old behaviour.

use super::{Elements, Field};

/// Converts one map's keys and values to a new layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Conversion {
    key: Part,
    value: Part,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Part {
    moves: Vec<FieldMove>,
    old_size: usize,
    new_size: usize,
}

/// A field's offsets in the old and the new layout, and its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FieldMove {
    from: usize,
    to: usize,
    length: usize,
}

/// An incompatibility between two layouts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConversionError {
    /// Removing a key field would merge entries, and adding one would break lookups.
    #[error("key field `{0}` exists in only one layout")]
    Key(String),
    #[error("field `{0}` has changed size")]
    Size(String),
    /// The layout contradicts the size that the kernel reports.
    #[error("field `{0}` is out of bounds")]
    Outside(String),
}

impl Conversion {
    /// Plans how to convert a map's keys and values from the `old` layout to the `new` one. Each layout comes with the
    /// key and value sizes that the kernel reports, in bytes. Both keys must have the same fields.
    pub(crate) fn new(
        (old, [old_key_size, old_value_size]): (&Elements, [usize; 2]),
        (new, [new_key_size, new_value_size]): (&Elements, [usize; 2]),
    ) -> Result<Self, ConversionError> {
        check_key_fields(&old.key, &new.key)?;
        check_key_fields(&new.key, &old.key)?;

        Ok(Self {
            key: Part::new(&old.key, old_key_size, &new.key, new_key_size)?,
            value: Part::new(&old.value, old_value_size, &new.value, new_value_size)?,
        })
    }

    /// Converts a packed array of keys.
    pub(crate) fn keys(&self, old: &[u8]) -> Vec<u8> {
        self.key.convert(old)
    }

    /// Converts a packed array of values.
    pub(crate) fn values(&self, old: &[u8]) -> Vec<u8> {
        self.value.convert(old)
    }
}

impl Part {
    /// Plans the conversion of a map's keys or values: each field that both layouts have is copied from its old offset
    /// to its new one. Fails if such a field has changed size, or lies outside `old_size` or `new_size`.
    fn new(
        old: &[Field],
        old_size: usize,
        new: &[Field],
        new_size: usize,
    ) -> Result<Self, ConversionError> {
        let mut moves = Vec::new();
        for field in new.iter().filter(|field| !is_padding(field)) {
            let Some(old_field) = find(old, &field.name) else { continue };
            if old_field.size != field.size {
                return Err(ConversionError::Size(field.name.clone()));
            }
            if !fits(old_field, old_size) || !fits(field, new_size) {
                return Err(ConversionError::Outside(field.name.clone()));
            }

            moves.push(FieldMove { from: old_field.offset, to: field.offset, length: field.size });
        }
        Ok(Self { moves, old_size, new_size })
    }

    /// Converts a packed array of keys or values to the new layout. Fields that the old layout lacks are zero.
    fn convert(&self, old: &[u8]) -> Vec<u8> {
        let mut converted = vec![0; old.len() / self.old_size * self.new_size];
        let sources = old.chunks_exact(self.old_size);
        let destinations = converted.chunks_exact_mut(self.new_size);

        for (source, destination) in sources.zip(destinations) {
            for &FieldMove { from, to, length } in &self.moves {
                destination[to..to + length].copy_from_slice(&source[from..from + length]);
            }
        }
        converted
    }
}

/// Fails if one of a key's `fields`, other than padding, has no field of the same name among `others`.
fn check_key_fields(fields: &[Field], others: &[Field]) -> Result<(), ConversionError> {
    for field in fields {
        if !is_padding(field) && find(others, &field.name).is_none() {
            return Err(ConversionError::Key(field.name.clone()));
        }
    }
    Ok(())
}

fn fits(field: &Field, size: usize) -> bool {
    field.offset.checked_add(field.size).is_some_and(|end| end <= size)
}

fn find<'a>(fields: &'a [Field], name: &str) -> Option<&'a Field> {
    fields.iter().find(|field| field.name == name)
}

/// Whether the field is padding, which is always zero.
fn is_padding(field: &Field) -> bool {
    field.name.rsplit('.').next().is_some_and(|name| name.starts_with("pad"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Lays out fields consecutively, and returns them with their total size.
    fn fields(described: &[(&str, usize)]) -> (Vec<Field>, usize) {
        let mut at = 0;
        let field = |(name, size): &(&str, usize)| {
            at += size;
            Field { name: (*name).to_owned(), offset: at - size, size: *size }
        };
        (described.iter().map(field).collect(), at)
    }

    type Described<'a> = (&'a [(&'a str, usize)], &'a [(&'a str, usize)]);

    fn conversion(old: Described<'_>, new: Described<'_>) -> Result<Conversion, ConversionError> {
        let elements = |(key, value): Described<'_>| {
            let (key, key_size) = fields(key);
            let (value, value_size) = fields(value);
            (Elements { key, value }, [key_size, value_size])
        };
        let (old, from) = elements(old);
        let (new, to) = elements(new);
        Conversion::new((&old, from), (&new, to))
    }

    #[test]
    fn fields_are_converted_by_name() {
        let key: &[(&str, usize)] = &[("a", 2), ("b", 1), ("pad", 1)];
        let turned: &[(&str, usize)] = &[("pad", 2), ("b", 1), ("a", 2)];
        let found = conversion(
            (key, &[("x", 1), ("gone", 2), ("y.z", 2)]),
            (turned, &[("new", 1), ("y.z", 2), ("x", 1), ("pad2", 1)]),
        );
        let found = found.expect("compatible layouts");
        assert_eq!(found.keys(&[1, 2, 3, 0, 4, 5, 6, 0]), [0, 0, 3, 1, 2, 0, 0, 6, 4, 5]);
        assert_eq!(found.values(&[1, 2, 3, 4, 5]), [0, 4, 5, 1, 0]);
    }

    #[test]
    fn lossy_conversions_are_refused() {
        let key = |fields| conversion((&[("a", 2)], &[("x", 1)]), (fields, &[("x", 1)]));
        assert_eq!(key(&[("a", 2), ("b", 1)]), Err(ConversionError::Key("b".to_owned())));
        assert_eq!(key(&[("b", 2)]), Err(ConversionError::Key("a".to_owned())));
        assert_eq!(key(&[("a", 4)]), Err(ConversionError::Size("a".to_owned())));
        let value = conversion((&[("a", 2)], &[("x", 1)]), (&[("a", 2)], &[("x", 2)]));
        assert_eq!(value, Err(ConversionError::Size("x".to_owned())));
    }

    #[test]
    fn types_that_disagree_with_the_kernel_are_refused() {
        let (key, _) = fields(&[("a", 2)]);
        let (value, _) = fields(&[("x", 4)]);
        let elements = Elements { key, value };
        let refused = Conversion::new((&elements, [2, 3]), (&elements, [2, 4]));
        assert_eq!(refused, Err(ConversionError::Outside("x".to_owned())));
        let far = Field { name: "x".to_owned(), offset: usize::MAX, size: 4 };
        let far = Elements { value: vec![far], ..elements.clone() };
        assert!(Conversion::new((&far, [2, 4]), (&elements, [2, 4])).is_err());
    }

    /// Generates a random subset of fields, shuffled and with gaps.
    fn layout() -> impl Strategy<Value = (Vec<Field>, usize)> {
        let names: Vec<usize> = (0..8).collect();
        let some = proptest::sample::subsequence(names, 1..=8).prop_shuffle();
        (some, proptest::collection::vec(0_usize..3, 9)).prop_map(|(names, gaps)| {
            let mut at = 0;
            let field = |(n, gap): (usize, usize)| {
                // A field has the same size in every layout.
                let size = n % 4 + 1;
                let start = at + gap;
                at = start + size;
                Field { name: format!("f{n}"), offset: start, size }
            };
            let last = gaps[8];
            let fields = names.into_iter().zip(gaps).map(field).collect();
            (fields, at + last)
        })
    }

    proptest! {
        #[test]
        fn a_round_trip_loses_only_unknown_fields(
            (key, key_size) in layout(), (old, from) in layout(), (new, to) in layout(),
            content in proptest::collection::vec(any::<u8>(), 200),
        ) {
            let elements = |value: &Vec<Field>| Elements { key: key.clone(), value: value.clone() };
            let a = elements(&old);
            let b = elements(&new);
            let there = Conversion::new((&a, [key_size, from]), (&b, [key_size, to])).unwrap();
            let back = Conversion::new((&b, [key_size, to]), (&a, [key_size, from])).unwrap();
            let content = &content[..200 / from * from];
            let converted = there.values(content);
            let returned = back.values(&converted);
            prop_assert_eq!(returned.len(), content.len());
            let elements = content.chunks(from).zip(converted.chunks(to)).zip(returned.chunks(from));
            for ((before, there), back) in elements {
                for field in &old {
                    let at = field.offset..field.offset + field.size;
                    let known = find(&new, &field.name);
                    let expected = match known {
                        Some(other) => {
                            prop_assert_eq!(&there[other.offset..other.offset + other.size], &before[at.clone()]);
                            before[at.clone()].to_vec()
                        }
                        None => vec![0; field.size],
                    };
                    prop_assert_eq!(&back[at], &expected[..]);
                }
                for field in new.iter().filter(|field| find(&old, &field.name).is_none()) {
                    prop_assert!(there[field.offset..field.offset + field.size].iter().all(|byte| *byte == 0));
                }
            }
        }
    }
}
