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

/// The size of `struct btf_header`.
const HEADER_LENGTH: u32 = 24;
/// Offsets of `e_shoff`, `e_shentsize`, `e_shnum` and `e_shstrndx` in `Elf64_Ehdr` (elf(5)).
const E_SHOFF: usize = 0x28;
const E_SHENTSIZE: usize = 0x3a;
const E_SHNUM: usize = 0x3c;
const E_SHSTRNDX: usize = 0x3e;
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

impl Record {
    /// Parses the `struct btf_type` at offset `at` of the type section. Returns `None` if it is truncated.
    fn read(types: &[u8], at: usize) -> Option<Self> {
        // The struct has three 32-bit words: name, info, and size or type. `info` packs the count (bits 0 to 15), the
        // kind (bits 24 to 28) and the kind flag (bit 31).
        let info = word(types, at + 4)?;
        Some(Self {
            name: word(types, at)?,
            kind: info >> 24 & 0x1f,
            count: (info & 0xffff) as usize,
            kind_flag: info >> 31 == 1,
            size_or_type: word(types, at + 8)?,
            data: at + 12,
        })
    }

    /// Returns the size in bytes of the kind-specific data that follows this record, such as the members of a struct.
    fn data_length(&self) -> usize {
        const WORD: usize = size_of::<u32>();

        match self.kind {
            kind::INT | kind::VAR | kind::DECL_TAG => WORD,
            kind::ARRAY => 3 * WORD,
            kind::STRUCT | kind::UNION | kind::DATASEC | kind::ENUM64 => 3 * WORD * self.count,
            kind::ENUM | kind::FUNC_PROTO => 2 * WORD * self.count,
            _ => 0,
        }
    }
}

impl<'a> Btf<'a> {
    /// Returns `None` if the ELF object has no valid BTF.
    pub fn of(object: &'a [u8]) -> Option<Self> {
        let header = section_header(object)?;
        Self::read(content(object, header)?)
    }

    /// Parses the content of a `.BTF` section; `None` if it is invalid.
    pub fn read(section: &'a [u8]) -> Option<Self> {
        // `struct btf_header` has six words. The flags in the first are ignored.
        let header_word = |index: usize| word(section, 4 * index);
        if header_word(0)? & 0x00ff_ffff != MAGIC {
            return None;
        }
        let header_length = header_word(1)? as usize;
        let types_offset = header_word(2)? as usize;
        let types_length = header_word(3)? as usize;
        let names_offset = header_word(4)? as usize;
        let names_length = header_word(5)? as usize;

        let body = section.get(header_length..)?;
        let types = slice(body, types_offset, types_length)?;
        let names = slice(body, names_offset, names_length)?;

        let mut records = Vec::new();
        let mut at = 0;
        while at < types.len() {
            let record = Record::read(types, at)?;
            at = record.data + record.data_length();
            records.push(record);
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
        str::from_utf8(nul_terminated(self.names, at)?).ok()
    }
}

/// Returns a copy of the ELF `object` whose `.BTF` section consists of `types` and `names`, or `None` if it has no such
/// section. The new section is appended, so that nothing else moves.
pub fn replace(object: &[u8], types: &[u8], names: &[u8]) -> Option<Vec<u8>> {
    let header = section_header(object)?;
    let mut new = object.to_vec();
    new.resize(object.len().next_multiple_of(8), 0);

    let start = new.len();
    let types_length = types.len() as u32;
    let types_offset = 0;
    let names_offset = types_length;
    let btf_header =
        [MAGIC, HEADER_LENGTH, types_offset, types_length, names_offset, names.len() as u32];
    new.extend(btf_header.map(u32::to_ne_bytes).concat());
    new.extend([types, names].concat());

    // Point the ELF section header at the appended data.
    let size = new.len() - start;
    for (field, value) in [(SECTION_OFFSET, start), (SECTION_SIZE, size)] {
        let bytes = new.get_mut(header + field..)?.first_chunk_mut()?;
        *bytes = (value as u64).to_ne_bytes();
    }
    Some(new)
}

/// Finds the `.BTF` section of an ELF object by name, and returns the offset of its section header (`Elf64_Ehdr`,
/// elf(5)).
fn section_header(object: &[u8]) -> Option<usize> {
    let first_header = read_u64(object, E_SHOFF)?;
    let header_size = read_u16(object, E_SHENTSIZE)?;
    let section_count = read_u16(object, E_SHNUM)?;
    let names_index = read_u16(object, E_SHSTRNDX)?;

    let header_at = |index: usize| {
        first_header.checked_add(index * header_size).filter(|at| *at < object.len())
    };
    let names = content(object, header_at(names_index)?)?;

    for header in (1..section_count).filter_map(header_at) {
        let name = word(object, header).and_then(|at| nul_terminated(names, at));
        if name == Some(b".BTF") {
            return Some(header);
        }
    }
    None
}

/// Returns the bytes of the ELF section whose section header is at offset `header`.
fn content(object: &[u8], header: usize) -> Option<&[u8]> {
    let offset = read_u64(object, header + SECTION_OFFSET)?;
    let size = read_u64(object, header + SECTION_SIZE)?;
    slice(object, offset, size)
}

fn slice(bytes: &[u8], at: usize, length: usize) -> Option<&[u8]> {
    bytes.get(at..)?.get(..length)
}

fn nul_terminated(names: &[u8], at: u32) -> Option<&[u8]> {
    names.get(at as usize..)?.split(|byte| *byte == 0).next()
}

fn read_u16(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?).into())
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn read_u64(bytes: &[u8], at: usize) -> Option<usize> {
    u64::from_ne_bytes(*bytes.get(at..)?.first_chunk()?).try_into().ok()
}
