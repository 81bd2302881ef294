//! Makes an element of one layout into one of another: each field goes where the other has the one
//! with its name. What the other does not know is left out, what is new to it is zero.
//!
//! So a field keeps its name only as long as it keeps its size and what it means, and zero in a new
//! field means what was so before there was one.

use super::{Elements, Field};

/// How the elements of one map become those of another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Conversion {
    key: Part,
    value: Part,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Part {
    /// From where to where, and how many bytes.
    moves: Vec<(usize, usize, usize)>,
    old: usize,
    new: usize,
}

/// Why elements cannot be converted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Misfit {
    /// Keys that differ there would become one, or none could be found.
    #[error("its keys have a field `{0}` on one side only")]
    Key(String),
    /// It was another one then.
    #[error("its field `{0}` had another size")]
    Size(String),
    /// It says something else than the kernel.
    #[error("its field `{0}` is outside")]
    Outside(String),
}

impl Conversion {
    /// The way from one to the other. Keys and values are as long as the kernel says (bytes).
    ///
    /// # Errors
    ///
    /// There is none without a loss.
    pub(crate) fn new(
        (old, old_sizes): (&Elements, [usize; 2]),
        (new, new_sizes): (&Elements, [usize; 2]),
    ) -> Result<Self, Misfit> {
        let only = |these: &[Field], those: &[Field]| {
            let found =
                these.iter().find(|field| !is_pad(field) && find(those, &field.name).is_none());
            found.map_or(Ok(()), |field| Err(Misfit::Key(field.name.clone())))
        };
        only(&old.key, &new.key)?;
        only(&new.key, &old.key)?;
        Ok(Self {
            key: Part::new((&old.key, old_sizes[0]), (&new.key, new_sizes[0]))?,
            value: Part::new((&old.value, old_sizes[1]), (&new.value, new_sizes[1]))?,
        })
    }

    /// Keys, one behind the other.
    pub(crate) fn keys(&self, old: &[u8]) -> Vec<u8> {
        self.key.convert(old)
    }

    /// Values, one behind the other.
    pub(crate) fn values(&self, old: &[u8]) -> Vec<u8> {
        self.value.convert(old)
    }
}

impl Part {
    fn new((old, from): (&[Field], usize), (new, to): (&[Field], usize)) -> Result<Self, Misfit> {
        let mut moves = Vec::new();
        for field in new.iter().filter(|field| !is_pad(field)) {
            let Some(before) = find(old, &field.name) else { continue };
            if before.size != field.size {
                return Err(Misfit::Size(field.name.clone()));
            }
            let ends = |field: &Field| field.at.checked_add(field.size);
            let inside = |field, size| ends(field).is_some_and(|end| end <= size);
            if !inside(before, from) || !inside(field, to) {
                return Err(Misfit::Outside(field.name.clone()));
            }
            moves.push((before.at, field.at, field.size));
        }
        Ok(Self { moves, old: from, new: to })
    }

    fn convert(&self, old: &[u8]) -> Vec<u8> {
        let mut all = vec![0; old.len() / self.old * self.new];
        for (old, new) in old.chunks_exact(self.old).zip(all.chunks_exact_mut(self.new)) {
            for (from, to, length) in &self.moves {
                new[*to..to + length].copy_from_slice(&old[*from..from + length]);
            }
        }
        all
    }
}

fn find<'a>(fields: &'a [Field], name: &str) -> Option<&'a Field> {
    fields.iter().find(|field| field.name == name)
}

/// Bytes that are always 0.
fn is_pad(field: &Field) -> bool {
    field.name.rsplit('.').next().is_some_and(|name| name.starts_with("pad"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Fields one behind the other, and how long all of them are.
    fn fields(described: &[(&str, usize)]) -> (Vec<Field>, usize) {
        let mut at = 0;
        let field = |(name, size): &(&str, usize)| {
            at += size;
            Field { name: (*name).to_owned(), at: at - size, size: *size }
        };
        (described.iter().map(field).collect(), at)
    }

    type Described<'a> = (&'a [(&'a str, usize)], &'a [(&'a str, usize)]);

    fn conversion(old: Described<'_>, new: Described<'_>) -> Result<Conversion, Misfit> {
        let elements = |(key, value): Described<'_>| {
            let ((key, a), (value, b)) = (fields(key), fields(value));
            (Elements { key, value }, [a, b])
        };
        let ((old, from), (new, to)) = (elements(old), elements(new));
        Conversion::new((&old, from), (&new, to))
    }

    #[test]
    fn fields_go_where_their_names_are() {
        let key: &[(&str, usize)] = &[("a", 2), ("b", 1), ("pad", 1)];
        let turned: &[(&str, usize)] = &[("pad", 2), ("b", 1), ("a", 2)];
        let found = conversion(
            (key, &[("x", 1), ("gone", 2), ("y.z", 2)]),
            (turned, &[("new", 1), ("y.z", 2), ("x", 1), ("pad2", 1)]),
        );
        let found = found.expect("a way");
        assert_eq!(found.keys(&[1, 2, 3, 0, 4, 5, 6, 0]), [0, 0, 3, 1, 2, 0, 0, 6, 4, 5]);
        assert_eq!(found.values(&[1, 2, 3, 4, 5]), [0, 4, 5, 1, 0]);
    }

    #[test]
    fn what_would_lose_something_is_refused() {
        let key = |fields| conversion((&[("a", 2)], &[("x", 1)]), (fields, &[("x", 1)]));
        assert_eq!(key(&[("a", 2), ("b", 1)]), Err(Misfit::Key("b".to_owned())));
        assert_eq!(key(&[("b", 2)]), Err(Misfit::Key("a".to_owned())));
        assert_eq!(key(&[("a", 4)]), Err(Misfit::Size("a".to_owned())));
        let value = conversion((&[("a", 2)], &[("x", 1)]), (&[("a", 2)], &[("x", 2)]));
        assert_eq!(value, Err(Misfit::Size("x".to_owned())));
    }

    #[test]
    fn what_says_something_else_than_the_kernel_is_refused() {
        let (key, _) = fields(&[("a", 2)]);
        let (value, _) = fields(&[("x", 4)]);
        let elements = Elements { key, value };
        let refused = Conversion::new((&elements, [2, 3]), (&elements, [2, 4]));
        assert_eq!(refused, Err(Misfit::Outside("x".to_owned())));
        let far = Field { name: "x".to_owned(), at: usize::MAX, size: 4 };
        let far = Elements { value: vec![far], ..elements.clone() };
        assert!(Conversion::new((&far, [2, 4]), (&elements, [2, 4])).is_err());
    }

    /// A layout of fields out of a few, in any order, with gaps.
    fn layout() -> impl Strategy<Value = (Vec<Field>, usize)> {
        let names: Vec<usize> = (0..8).collect();
        let some = proptest::sample::subsequence(names, 1..=8).prop_shuffle();
        (some, proptest::collection::vec(0_usize..3, 9)).prop_map(|(names, gaps)| {
            let mut at = 0;
            let field = |(n, gap): (usize, usize)| {
                // Each has a size of its own, whatever the layout.
                let (size, start) = (n % 4 + 1, at + gap);
                at = start + size;
                Field { name: format!("f{n}"), at: start, size }
            };
            let last = gaps[8];
            let fields = names.into_iter().zip(gaps).map(field).collect();
            (fields, at + last)
        })
    }

    proptest! {
        #[test]
        fn there_and_back_only_loses_what_the_other_does_not_know(
            (key, key_size) in layout(), (old, from) in layout(), (new, to) in layout(),
            content in proptest::collection::vec(any::<u8>(), 200),
        ) {
            let elements = |value: &Vec<Field>| Elements { key: key.clone(), value: value.clone() };
            let (a, b) = (elements(&old), elements(&new));
            let there = Conversion::new((&a, [key_size, from]), (&b, [key_size, to])).unwrap();
            let back = Conversion::new((&b, [key_size, to]), (&a, [key_size, from])).unwrap();
            let content = &content[..200 / from * from];
            let converted = there.values(content);
            let returned = back.values(&converted);
            prop_assert_eq!(returned.len(), content.len());
            let elements = content.chunks(from).zip(converted.chunks(to)).zip(returned.chunks(from));
            for ((before, there), back) in elements {
                for field in &old {
                    let at = field.at..field.at + field.size;
                    let known = find(&new, &field.name);
                    let expected = match known {
                        Some(other) => {
                            prop_assert_eq!(&there[other.at..other.at + other.size], &before[at.clone()]);
                            before[at.clone()].to_vec()
                        }
                        None => vec![0; field.size],
                    };
                    prop_assert_eq!(&back[at], &expected[..]);
                }
                for field in new.iter().filter(|field| find(&old, &field.name).is_none()) {
                    prop_assert!(there[field.at..field.at + field.size].iter().all(|byte| *byte == 0));
                }
            }
        }
    }
}
