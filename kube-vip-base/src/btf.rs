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

const WORD_SIZE: usize = size_of::<u32>();
/// The size of `struct btf_header`.
const HEADER_LENGTH: u32 = 24;
/// Offsets of `e_shoff`, `e_shentsize`, `e_shnum` and `e_shstrndx` in `Elf64_Ehdr` (elf(5)).
const E_SHOFF: usize = 0x28;
const E_SHENTSIZE: usize = 0x3a;
const E_SHNUM: usize = 0x3c;
const E_SHSTRNDX: usize = 0x3e;
/// Offsets of `sh_offset` and `sh_size` in `Elf64_Shdr` (elf(5)).
const SH_OFFSET: usize = 0x18;
const SH_SIZE: usize = 0x20;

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
        // The struct consists of three 32-bit words.
        let name = read_u32(types, at)?;
        let info = read_u32(types, at + WORD_SIZE)?;
        let size_or_type = read_u32(types, at + 2 * WORD_SIZE)?;
        let data = at + 3 * WORD_SIZE;

        // `info` packs the count (bits 0 to 15), the kind (bits 24 to 28) and the kind flag (bit 31).
        let count = (info & 0xffff) as usize;
        let kind = (info >> 24) & 0x1f;
        let kind_flag = (info >> 31) == 1;
        Some(Self { name, kind, count, kind_flag, size_or_type, data })
    }

    /// Returns the size in bytes of the kind-specific data that follows this record, such as the members of a struct.
    fn data_length(&self) -> usize {
        match self.kind {
            kind::INT | kind::VAR | kind::DECL_TAG => WORD_SIZE,
            kind::ARRAY => 3 * WORD_SIZE,
            kind::STRUCT | kind::UNION | kind::DATASEC | kind::ENUM64 => 3 * WORD_SIZE * self.count,
            kind::ENUM | kind::FUNC_PROTO => 2 * WORD_SIZE * self.count,
            _ => 0,
        }
    }
}

impl<'a> Btf<'a> {
    /// Returns `None` if the ELF object has no valid BTF.
    pub fn of(object: &'a [u8]) -> Option<Self> {
        let header = find_btf_section_header(object)?;
        Self::read(section_content(object, header)?)
    }

    /// Parses the content of a `.BTF` section; `None` if it is invalid.
    pub fn read(section: &'a [u8]) -> Option<Self> {
        /// Selects the magic number and the version from the header's first word, and leaves out the flags.
        const MAGIC_MASK: u32 = 0x00ff_ffff;

        // `struct btf_header` consists of six 32-bit words.
        let header_word = |index: usize| read_u32(section, index * WORD_SIZE);
        if header_word(0)? & MAGIC_MASK != MAGIC {
            return None;
        }
        let header_length = header_word(1)? as usize;
        let types_offset = header_word(2)? as usize;
        let types_length = header_word(3)? as usize;
        let names_offset = header_word(4)? as usize;
        let names_length = header_word(5)? as usize;

        // The offsets count from the end of the header.
        let body = section.get(header_length..)?;
        let types = slice(body, types_offset, types_length)?;
        let names = slice(body, names_offset, names_length)?;
        Some(Self { types, names, records: read_records(types)? })
    }

    /// Id 0 is `void`, which has no record.
    pub fn get(&self, id: u32) -> Option<&Record> {
        self.records.get((id as usize).checked_sub(1)?)
    }

    /// The word at an offset in `types`.
    pub fn word(&self, at: usize) -> Option<u32> {
        read_u32(self.types, at)
    }

    pub fn name(&self, at: u32) -> Option<&'a str> {
        str::from_utf8(nul_terminated(self.names, at)?).ok()
    }
}

/// Parses all records of the type section, skipping the data that follows each. Returns `None` if one is truncated.
fn read_records(types: &[u8]) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    let mut offset = 0;
    while offset < types.len() {
        let record = Record::read(types, offset)?;
        offset = record.data + record.data_length();
        records.push(record);
    }
    Some(records)
}

/// Returns a copy of the ELF `object` whose `.BTF` section consists of `types` and `names`, or `None` if it has no such
/// section. The new section is appended, so that nothing else moves.
pub fn replace(object: &[u8], types: &[u8], names: &[u8]) -> Option<Vec<u8>> {
    const ALIGNMENT: usize = 8;

    let section_header = find_btf_section_header(object)?;
    let mut patched = object.to_vec();
    patched.resize(object.len().next_multiple_of(ALIGNMENT), 0);

    let section_start = patched.len();
    append_section(&mut patched, types, names);
    let section_size = patched.len() - section_start;

    // Point the ELF section header at the appended data.
    write_u64(&mut patched, section_header + SH_OFFSET, section_start)?;
    write_u64(&mut patched, section_header + SH_SIZE, section_size)?;
    Some(patched)
}

/// Appends the content of a `.BTF` section: a `struct btf_header`, the types and the names.
fn append_section(out: &mut Vec<u8>, types: &[u8], names: &[u8]) {
    let types_offset = 0;
    let types_length = types.len() as u32;
    let names_offset = types_length;
    let names_length = names.len() as u32;
    for word in [MAGIC, HEADER_LENGTH, types_offset, types_length, names_offset, names_length] {
        out.extend(word.to_ne_bytes());
    }

    out.extend_from_slice(types);
    out.extend_from_slice(names);
}

/// Finds the `.BTF` section of an ELF object by name, and returns the offset of its section header (elf(5)).
fn find_btf_section_header(object: &[u8]) -> Option<usize> {
    // The ELF header says where the table of section headers is, and which section holds the sections' names.
    let table_offset = read_u64(object, E_SHOFF)?;
    let header_size = read_u16(object, E_SHENTSIZE)?;
    let section_count = read_u16(object, E_SHNUM)?;
    let names_index = read_u16(object, E_SHSTRNDX)?;

    let header_offset = |index: usize| {
        table_offset.checked_add(index * header_size).filter(|offset| *offset < object.len())
    };
    let names = section_content(object, header_offset(names_index)?)?;

    // Section 0 is reserved. The first word of a section header is the offset of the section's name.
    for header in (1..section_count).filter_map(header_offset) {
        let name = read_u32(object, header).and_then(|offset| nul_terminated(names, offset));
        if name == Some(b".BTF") {
            return Some(header);
        }
    }
    None
}

/// Returns the bytes of the ELF section whose section header is at offset `header`.
fn section_content(object: &[u8], header: usize) -> Option<&[u8]> {
    let offset = read_u64(object, header + SH_OFFSET)?;
    let size = read_u64(object, header + SH_SIZE)?;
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

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn read_u64(bytes: &[u8], at: usize) -> Option<usize> {
    u64::from_ne_bytes(*bytes.get(at..)?.first_chunk()?).try_into().ok()
}

/// Overwrites the 64-bit field at offset `at`. Returns `None` if it lies outside `bytes`.
fn write_u64(bytes: &mut [u8], at: usize, value: usize) -> Option<()> {
    let field: &mut [u8; 8] = bytes.get_mut(at..)?.first_chunk_mut()?;
    *field = (value as u64).to_ne_bytes();
    Some(())
}
