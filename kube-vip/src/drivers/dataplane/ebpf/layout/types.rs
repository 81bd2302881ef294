//! Reads the fields of map keys and values from the object's BTF.
//!
//! The kernel has the same BTF, but reading it by id needs `CAP_SYS_ADMIN`.

use super::Field;
use kube_vip_base::btf::{Btf, Record, kind};

pub(crate) struct Types<'a> {
    /// Indexed by type id minus one.
    types: Vec<Type>,
    btf: Btf<'a>,
}

enum Type {
    Number { size: usize },
    Composite { size: usize, members: Vec<Member> },
    Array { element: u32, length: usize },
    Other,
}

/// A member of a struct or union.
struct Member {
    name: u32,
    type_id: u32,
    /// In bytes.
    offset: usize,
}

impl Type {
    /// Decodes a BTF type record; `None` if it is truncated.
    fn read(btf: &Btf<'_>, record: &Record) -> Option<Self> {
        let size = record.size_or_type as usize;
        match record.kind {
            kind::INT | kind::ENUM | kind::ENUM64 => Some(Self::Number { size }),
            kind::ARRAY => {
                // A `struct btf_array` has three 4-byte words: the element type, the index type and the length.
                let element = btf.word(record.data)?;
                let length = btf.word(record.data + 8)? as usize;
                Some(Self::Array { element, length })
            }
            kind::STRUCT | kind::UNION => {
                let members = (0..record.count).map(|index| Member::read(btf, record, index));
                Some(Self::Composite { size, members: members.collect::<Option<_>>()? })
            }
            _ => Some(Self::Other),
        }
    }
}

impl Member {
    /// Decodes member number `index` of the BTF record of a struct or union.
    fn read(btf: &Btf<'_>, record: &Record, index: usize) -> Option<Self> {
        // A `struct btf_member` has three 4-byte words: a name, a type id and an offset in bits.
        let start = record.data + 12 * index;
        let name = btf.word(start)?;
        let type_id = btf.word(start + 4)?;
        let mut bit_offset = btf.word(start + 8)?;

        // With `kind_flag`, the offset's high byte holds a bitfield's width. Discard it: the maps have no bitfields.
        if record.kind_flag {
            bit_offset &= 0x00ff_ffff;
        }
        Some(Self { name, type_id, offset: bit_offset as usize / 8 })
    }
}

/// Limits nesting, so that a recursive type cannot loop.
const MAX_DEPTH: usize = 16;

impl<'a> Types<'a> {
    /// Returns `None` if the ELF object has no BTF.
    pub(crate) fn of(object: &'a [u8]) -> Option<Self> {
        Self::read(Btf::of(object)?)
    }

    /// Decodes all type records of `btf`; `None` if one is truncated.
    fn read(btf: Btf<'a>) -> Option<Self> {
        let types =
            btf.records.iter().map(|record| Type::read(&btf, record)).collect::<Option<_>>()?;
        Some(Self { types, btf })
    }

    /// Flattens a type into its fields. Returns `None` if it contains anything but integers and arrays.
    pub(crate) fn fields(&self, type_id: u32) -> Option<Vec<Field>> {
        let mut fields = Vec::new();
        self.append_fields(type_id, "", 0, MAX_DEPTH, &mut fields)?;
        Some(fields)
    }

    fn get(&self, type_id: u32) -> Option<&Type> {
        // BTF type ids start at 1. The id 0 is `void`, which has no record.
        self.types.get((type_id as usize).checked_sub(1)?)
    }

    /// Flattens the BTF type `type_id`, which lies at the byte `offset`, and appends the result to `fields`. A number
    /// or array becomes one field called `name`, and each member of a struct or union becomes `name.member`.
    ///
    /// Returns `None` if the type is unsupported, or nests more than `max_depth` levels deep.
    fn append_fields(
        &self,
        type_id: u32,
        name: &str,
        offset: usize,
        max_depth: usize,
        fields: &mut Vec<Field>,
    ) -> Option<()> {
        let Type::Composite { members, .. } = self.get(type_id)? else {
            let size = self.size(type_id, max_depth)?;
            fields.push(Field { name: name.to_owned(), offset, size });
            return Some(());
        };

        let remaining_depth = max_depth.checked_sub(1)?;
        for member in members {
            let member_name = self.btf.name(member.name)?;
            let full_name = if name.is_empty() {
                member_name.to_owned()
            } else {
                format!("{name}.{member_name}")
            };
            let member_offset = offset + member.offset;
            self.append_fields(member.type_id, &full_name, member_offset, remaining_depth, fields)?;
        }
        Some(())
    }

    /// The size of a BTF type in bytes; `None` if it is unsupported, or if arrays nest deeper than `depth`.
    fn size(&self, type_id: u32, depth: usize) -> Option<usize> {
        match self.get(type_id)? {
            Type::Number { size } | Type::Composite { size, .. } => Some(*size),
            Type::Array { element, length } => {
                let element_size = self.size(*element, depth.checked_sub(1)?)?;
                element_size.checked_mul(*length)
            }
            Type::Other => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use kube_vip_base::btf::MAGIC;

    /// Hand-written BTF for `struct { a: u16, b: struct { c: u8, d: [u32; 3] } }`.
    fn example() -> Vec<u8> {
        let names = b"\0a\0b\0c\0d\0";
        let info = |kind: u32, count: u32| kind << 24 | count;
        let types: &[u32] = &[
            // 1: u16, 2: u8, 3: u32
            0,
            info(kind::INT, 0),
            2,
            16, //
            0,
            info(kind::INT, 0),
            1,
            8, //
            0,
            info(kind::INT, 0),
            4,
            32, //
            // 4: [u32; 3]
            0,
            info(kind::ARRAY, 0),
            0,
            3,
            3,
            3, //
            // 5: the inner one, 6: the outer one
            0,
            info(kind::STRUCT, 2),
            16,
            5,
            2,
            0,
            7,
            4,
            32, //
            0,
            info(kind::STRUCT, 2),
            20,
            1,
            1,
            0,
            3,
            5,
            32,
        ];
        let length = 4 * types.len() as u32;
        let header = [MAGIC, 24, 0, length, length, names.len() as u32];
        let words = header.iter().chain(types).flat_map(|word| word.to_ne_bytes());
        words.chain(names.iter().copied()).collect()
    }

    #[test]
    fn nested_structs_are_flattened() {
        let bytes = example();
        let types = Btf::read(&bytes).and_then(Types::read).expect("types");
        let field = |name: &str, offset, size| Field { name: name.to_owned(), offset, size };
        assert_eq!(
            types.fields(6),
            Some(vec![field("a", 0, 2), field("b.c", 4, 1), field("b.d", 8, 12)])
        );
        assert_eq!(types.fields(3), Some(vec![field("", 0, 4)]));
        assert_eq!((types.fields(0), types.fields(7)), (None, None));
    }

    proptest! {
        #[test]
        fn parsing_terminates_for_any_object(
            at in 0_usize..200, word: u32, length in 0_usize..200, of in 0_u32..9,
        ) {
            let mut bytes = example();
            let at = at.min(bytes.len() - 4);
            bytes[at..at + 4].copy_from_slice(&word.to_ne_bytes());
            bytes.truncate(length.max(4));
            if let Some(types) = Btf::read(&bytes).and_then(Types::read) {
                let _ = types.fields(of);
            }
            let _ = Btf::of(&bytes);
        }
    }
}
