//! Global functions on kernels without `CONFIG_DEBUG_INFO_BTF`, like that of Raspberry Pi OS.
//!
//! The verifier recognises a context parameter by comparing its type with the kernel's own BTF. Since Linux 6.8 a
//! `void *` with the tag `arg:ctx` needs no comparison (kernel/bpf/btf.c, `btf_prepare_func_args`). Older kernels
//! refuse that form, so it is made at load time.

use std::os::fd::AsFd as _;
use std::path::Path;

use kube_vip_base::btf::{self, Btf, Record, kind};

use super::sys;

const CONTEXTS: [&str; 2] = ["xdp_md", "__sk_buff"];
const TAG: &[u8] = b"arg:ctx\0";

/// `BTF_FUNC_GLOBAL`. Static functions must have no tags.
const GLOBAL: usize = 1;

/// The position of the kind in the second word of a `struct btf_type`.
const KIND_SHIFT: u32 = 24;

/// The `struct btf_type` of `void *`: no name, the kind, and the target type 0, which is `void`.
const VOID_POINTER_TYPE: [u32; 3] = [0, kind::PTR << KIND_SHIFT, 0];

/// Whether the programs' context parameters must get the BTF tag `arg:ctx`. Without BTF of its own, a kernel recognises
/// such a parameter only by that tag. The tags are harmless if the kernel has BTF and `/sys/kernel/btf` is
/// merely not visible.
///
/// Always false on 32-bit machines, because the programs are untested there.
pub(crate) fn are_needed() -> bool {
    cfg!(target_pointer_width = "64")
        && !Path::new("/sys/kernel/btf/vmlinux").exists()
        && are_understood()
}

/// Loads a program that passes its context to a global function with a tagged `void *`.
fn are_understood() -> bool {
    const NAME: u32 = 1;
    const FUNCTION_ID: u32 = 4;
    /// `BTF_INT_SIGNED`, and 32 bits.
    const SIGNED_32: u32 = 1 << 24 | 32;
    const CALL_THIRD_INSTRUCTION: [u8; 8] = [0x85, 0x10, 0, 0, 1, 0, 0, 0];
    const SET_RESULT_TO_0: [u8; 8] = [0xb7, 0, 0, 0, 0, 0, 0, 0];
    const EXIT: [u8; 8] = [0x95, 0, 0, 0, 0, 0, 0, 0];

    // Type 1 is an integer, 2 is `void *`, 3 the prototype `1 (2)`, and 4 the function.
    let types: [&[u32]; 5] = [
        &[NAME, kind::INT << KIND_SHIFT, 4, SIGNED_32],
        &VOID_POINTER_TYPE,
        &[0, kind::FUNC_PROTO << KIND_SHIFT | 1, 1, NAME, 2],
        &[NAME, kind::FUNC << KIND_SHIFT | GLOBAL as u32, 3],
        &parameter_tag(3, FUNCTION_ID, 0),
    ];
    let Ok(btf) = sys::load_btf(&types.concat(), &[b"\0f\0", TAG].concat()) else { return false };

    let instructions = [CALL_THIRD_INSTRUCTION, EXIT, SET_RESULT_TO_0, EXIT];
    sys::load_program(&instructions, btf.as_fd(), &[[0, FUNCTION_ID], [2, FUNCTION_ID]]).is_ok()
}

/// Returns a copy of the ELF object in whose BTF each context parameter of a global function is a `void *` with the tag
/// `arg:ctx`. The verifier accepts that form even if the kernel has no BTF to compare the real type with. Returns
/// `None` if the object has no BTF.
pub(crate) fn add(object: &[u8]) -> Option<Vec<u8>> {
    let btf = Btf::of(object)?;

    // New types and names are appended to the existing ones. Type ids count from 1, and a name is known by its offset.
    let void_pointer_id = btf.records.len() as u32 + 1;
    let tag_name_offset = btf.names.len() as u32;
    let mut added_types = VOID_POINTER_TYPE.to_vec();

    let mut types = btf.types.to_vec();
    for (function_id, record) in (1..).zip(&btf.records) {
        for (position, type_id_offset) in context_parameters(&btf, record) {
            // Change the parameter's type to `void *` in place, and append its tag.
            let parameter_type_id: &mut [u8; 4] =
                types.get_mut(type_id_offset..)?.first_chunk_mut()?;
            *parameter_type_id = void_pointer_id.to_ne_bytes();
            added_types.extend(parameter_tag(tag_name_offset, function_id, position));
        }
    }

    types.extend(added_types.into_iter().flat_map(u32::to_ne_bytes));
    let names = [btf.names, TAG].concat();
    btf::replace(object, &types, &names)
}

/// The words of a BTF declaration tag for the parameter of a function at `position`.
fn parameter_tag(name_offset: u32, function_id: u32, position: u32) -> [u32; 4] {
    [name_offset, kind::DECL_TAG << KIND_SHIFT, function_id, position]
}

/// Finds the parameters of a global BTF function that point to a program context (`xdp_md` or `__sk_buff`). Returns
/// each one's position, and the byte offset of its type id in the BTF types. Other records have none.
fn context_parameters(btf: &Btf<'_>, function: &Record) -> Vec<(u32, usize)> {
    // In a function's record, the field `count` holds its linkage, and `size_or_type` the type id of its prototype.
    let is_global_function = function.kind == kind::FUNC && function.count == GLOBAL;
    if !is_global_function {
        return Vec::new();
    }
    let Some(prototype) = btf.get(function.size_or_type) else { return Vec::new() };

    let mut contexts = Vec::new();
    for position in 0..prototype.count {
        // A `struct btf_param` has 8 bytes: 4 for the name, and then 4 for the type id.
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
        assert!(after.records.iter().all(|it| context_parameters(&after, it).is_empty()));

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
