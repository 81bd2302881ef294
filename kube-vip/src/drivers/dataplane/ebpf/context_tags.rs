//! Global functions on kernels without `CONFIG_DEBUG_INFO_BTF`, like that of Raspberry Pi OS.
//!
//! The verifier recognises a context parameter by comparing its type with the kernel's own BTF. Since Linux 6.8 a
//! `void *` with the tag `arg:ctx` needs no comparison (kernel/bpf/btf.c, `btf_prepare_func_args`). Older kernels
//! refuse that form, so it is made at load time.

use std::path::Path;

use aya::util::KernelVersion;
use kube_vip_base::btf::{self, Btf, Record, kind};

const CONTEXTS: [&str; 2] = ["xdp_md", "__sk_buff"];
const TAG: &[u8] = b"arg:ctx\0";

/// `BTF_FUNC_GLOBAL`. Static functions must have no tags.
const GLOBAL: usize = 1;

/// Whether this kernel needs the tags and knows them. They do no harm where its BTF is only hidden.
///
/// Not on 32-bit machines: the programs, and with them the fence, are untested there.
pub(crate) fn are_needed() -> bool {
    cfg!(target_pointer_width = "64")
        && !Path::new("/sys/kernel/btf/vmlinux").exists()
        && KernelVersion::current().is_ok_and(|version| version >= KernelVersion::new(6, 8, 0))
}

/// The object with its context parameters tagged; `None` if it has no BTF.
pub(crate) fn add(object: &[u8]) -> Option<Vec<u8>> {
    let btf = Btf::of(object)?;

    // The `void *` becomes the first added type, and the tag the first added name.
    let void_pointer = btf.records.len() as u32 + 1;
    let tag_name = btf.names.len() as u32;
    // `struct btf_type`: a name, the kind in the high byte of a word, and the target type. Type 0 is `void`.
    let mut added_types = vec![0, kind::PTR << 24, 0];

    let mut types = btf.types.to_vec();
    // Type ids start at 1. Each context parameter becomes a `void *`, and gets a tag that names its function and
    // position.
    for (function_id, record) in (1..).zip(&btf.records) {
        for (position, offset) in contexts(&btf, record) {
            let type_id = types.get_mut(offset..)?.first_chunk_mut()?;
            *type_id = void_pointer.to_ne_bytes();
            added_types.extend([tag_name, kind::DECL_TAG << 24, function_id, position]);
        }
    }

    types.extend(added_types.into_iter().flat_map(u32::to_ne_bytes));
    btf::replace(object, &types, &[btf.names, TAG].concat())
}

/// The context parameters of a global function: each one's position, and the offset of its type id.
fn contexts(btf: &Btf<'_>, function: &Record) -> Vec<(u32, usize)> {
    // A function's record holds its linkage in place of a count.
    if function.kind != kind::FUNC || function.count != GLOBAL {
        return Vec::new();
    }
    let Some(prototype) = btf.get(function.size_or_type) else { return Vec::new() };

    let mut contexts = Vec::new();
    for position in 0..prototype.count {
        // `struct btf_param`: a name, then a type.
        let offset = prototype.data + 8 * position + 4;
        if pointee_name(btf, offset).is_some_and(|name| CONTEXTS.contains(&name)) {
            contexts.push((position as u32, offset));
        }
    }
    contexts
}

/// The name of the type that a pointer refers to. `offset` locates the pointer's type id.
fn pointee_name<'a>(btf: &'a Btf<'_>, offset: usize) -> Option<&'a str> {
    let pointer = btf.get(btf.word(offset)?)?;
    if pointer.kind != kind::PTR {
        return None;
    }
    btf.name(btf.get(pointer.size_or_type)?.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drivers::dataplane::ebpf::object::embedded;

    #[test]
    fn contexts_become_tagged_void_pointers_and_nothing_else_changes() {
        let object = embedded();
        let tagged = add(&object).unwrap();
        let before = Btf::of(&object).unwrap();
        let after = Btf::of(&tagged).unwrap();
        assert!(after.records.iter().all(|it| contexts(&after, it).is_empty()));

        let mut functions = Vec::new();
        for tag in after.records.iter().filter(|it| it.kind == kind::DECL_TAG) {
            assert_eq!((after.name(tag.name), after.word(tag.data)), (Some("arg:ctx"), Some(0)));
            let function = after.get(tag.size_or_type).unwrap();
            let prototype = after.get(function.size_or_type).unwrap();
            let first = after.get(after.word(prototype.data + 4).unwrap()).unwrap();
            assert_eq!((function.count, first.kind, first.size_or_type), (GLOBAL, kind::PTR, 0));
            functions.extend(after.name(function.name));
        }
        for (name, has_context) in [("nat6", true), ("clamp4", true), ("empty_part", false)] {
            assert_eq!(functions.contains(&name), has_context, "{name}");
        }

        let words = |btf: &Btf<'_>| btf.types.as_chunks::<4>().0.to_vec();
        let changed = words(&before).into_iter().zip(words(&after)).filter(|(old, new)| old != new);
        assert!(changed.count() <= functions.len());
    }
}
