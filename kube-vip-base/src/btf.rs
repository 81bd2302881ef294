//! Parses the BTF of a 64-bit ELF object in host byte order (Linux Documentation/bpf/btf.rst). aya keeps its own
//! parser's records private.

/// Kinds of types (`BTF_KIND_*`, include/uapi/linux/btf.h).
pub mod kind {
    pub const INT: u32 = 1;
    pub const PTR: u32 = 2;
    pub const ARRAY: u32 = 3;
    pub const STRUCT: u32 = 4;
    pub const UNION: u32 = 5;
    pub const ENUM: u32 = 6;
    pub const FWD: u32 = 7;
    pub const FUNC: u32 = 12;
    pub const FUNC_PROTO: u32 = 13;
    pub const VAR: u32 = 14;
    pub const DATASEC: u32 = 15;
    pub const FLOAT: u32 = 16;
    pub const DECL_TAG: u32 = 17;
    pub const ENUM64: u32 = 19;
}

/// The first word of `struct btf_header`: magic, version and flags.
pub const MAGIC: u32 = 0x0001_eb9f;

/// Offsets of `sh_offset` and `sh_size` in `Elf64_Shdr` (elf(5)).
const SECTION_OFFSET: usize = 0x18;
const SECTION_SIZE: usize = 0x20;

/// The two parts of a `.BTF` section.
pub struct Btf<'a> {
    pub types: &'a [u8],
    pub names: &'a [u8],
    /// Indexed by type id minus one.
    pub records: Vec<Record>,
}

/// A `struct btf_type`.
pub struct Record {
    pub name: u32,
    pub kind: u32,
    /// `vlen`: the number of members or parameters, or a function's linkage.
    pub count: usize,
    pub kind_flag: bool,
    pub size_or_type: u32,
    /// The offset in `types` of the data that follows it.
    pub data: usize,
}

impl<'a> Btf<'a> {
    /// Returns `None` if the ELF object has no valid BTF.
    pub fn of(object: &'a [u8]) -> Option<Self> {
        Self::read(content(object, section_header(object)?)?)
    }

    pub fn read(section: &'a [u8]) -> Option<Self> {
        let header = |n: usize| word(section, 4 * n);
        if header(0)? & 0x00ff_ffff != MAGIC {
            return None;
        }
        let body = section.get(header(1)? as usize..)?;
        let part = |at: u32, length: u32| body.get(at as usize..)?.get(..length as usize);
        let (types, names) = (part(header(2)?, header(3)?)?, part(header(4)?, header(5)?)?);
        let (mut records, mut at) = (Vec::new(), 0);
        while at < types.len() {
            let (name, info) = (word(types, at)?, word(types, at + 4)?);
            let (count, kind) = ((info & 0xffff) as usize, info >> 24 & 0x1f);
            let (kind_flag, size_or_type, data) = (info >> 31 == 1, word(types, at + 8)?, at + 12);
            records.push(Record { name, kind, count, kind_flag, size_or_type, data });
            at = data
                + match kind {
                    kind::INT | kind::VAR | kind::DECL_TAG => 4,
                    kind::ARRAY => 12,
                    kind::STRUCT | kind::UNION | kind::DATASEC | kind::ENUM64 => 12 * count,
                    kind::ENUM | kind::FUNC_PROTO => 8 * count,
                    _ => 0,
                };
        }
        Some(Self { types, names, records })
    }

    /// Id 0 is `void`, which has no record.
    pub fn get(&self, id: u32) -> Option<&Record> {
        self.records.get((id as usize).checked_sub(1)?)
    }

    /// The word at an offset in `types`.
    pub fn word(&self, at: usize) -> Option<u32> {
        word(self.types, at)
    }

    pub fn name(&self, at: u32) -> Option<&'a str> {
        str::from_utf8(terminated(self.names, at)?).ok()
    }
}

/// Replaces an object's BTF. The new section is appended, so that nothing else moves.
pub fn replace(object: &[u8], types: &[u8], names: &[u8]) -> Option<Vec<u8>> {
    let (header, length) = (section_header(object)?, types.len() as u32);
    let mut new = object.to_vec();
    new.resize(object.len().next_multiple_of(8), 0);
    let start = new.len();
    new.extend([MAGIC, 24, 0, length, length, names.len() as u32].map(u32::to_ne_bytes).concat());
    new.extend([types, names].concat());
    for (field, value) in [(SECTION_OFFSET, start), (SECTION_SIZE, new.len() - start)] {
        *new.get_mut(header + field..)?.first_chunk_mut()? = (value as u64).to_ne_bytes();
    }
    Some(new)
}

/// The offset of the header of the `.BTF` section (`Elf64_Ehdr`, elf(5)).
fn section_header(object: &[u8]) -> Option<usize> {
    let half = |at| Some(usize::from(u16::from_ne_bytes(*object.get(at..)?.first_chunk()?)));
    let (first, size) = (long(object, 0x28)?, half(0x3a)?);
    let header = |n: usize| first.checked_add(n * size).filter(|at| *at < object.len());
    let names = content(object, header(half(0x3e)?)?)?;
    let name = |at: usize| terminated(names, word(object, at)?);
    (1..half(0x3c)?).filter_map(header).find(|at| name(*at) == Some(b".BTF"))
}

fn content(object: &[u8], header: usize) -> Option<&[u8]> {
    let field = |at| long(object, header + at);
    object.get(field(SECTION_OFFSET)?..)?.get(..field(SECTION_SIZE)?)
}

fn terminated(names: &[u8], at: u32) -> Option<&[u8]> {
    names.get(at as usize..)?.split(|byte| *byte == 0).next()
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn long(bytes: &[u8], at: usize) -> Option<usize> {
    u64::from_ne_bytes(*bytes.get(at..)?.first_chunk()?).try_into().ok()
}
