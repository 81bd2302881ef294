//! Memory that only the start needed goes back to the kernel.

use std::ffi::c_void;
use std::time::Duration;

use tokio::time::sleep;

/// A start is over after this long; on a busy machine after the second time, with thousands of Services after the
/// third.
const START: [Duration; 3] =
    [Duration::from_secs(5), Duration::from_secs(15), Duration::from_secs(40)];

/// What is larger than this many bytes goes back at once when it is freed. The allocator's own limit grows to the
/// largest that ever was, which are the lists of the API server.
#[cfg(target_env = "gnu")]
const LARGE: libc::c_int = 64 << 10;

/// Has all threads take memory out of one heap: what one of them frees another one can use. To be called before
/// there are any.
pub(crate) fn share() {
    #[cfg(target_env = "gnu")]
    // SAFETY: takes numbers.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE);
    }
}

/// Gives back what has been freed, where the allocator would keep it: to load the kernel programs takes
/// several times what an agent needs from then on.
pub(crate) fn return_freed() {
    #[cfg(target_env = "gnu")]
    // SAFETY: takes a number and locks of its own.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Gives back the room that a map or a set has to spare: one that has grown in order is half empty, and one that is
/// made of all its entries at once is full.
pub(crate) fn pack<C: Default + IntoIterator + FromIterator<C::Item>>(all: &mut C) {
    *all = std::mem::take(all).into_iter().collect();
}

/// Lets go of this program's own code and constants once the start is over. What is needed again comes
/// back out of the kernel's cache, a few pages at a time; most of it is not.
pub(crate) async fn let_go_of_start() {
    for time in START {
        sleep(time).await;
        // SAFETY: the function has the form that is asked for, and needs no data.
        unsafe { libc::dl_iterate_phdr(Some(let_go), std::ptr::null_mut()) };
    }
}

/// Lets go of the first object that it is called for, which is the program itself, and asks for no other.
unsafe extern "C" fn let_go(
    object: *mut libc::dl_phdr_info,
    _size: libc::size_t,
    _data: *mut c_void,
) -> libc::c_int {
    // SAFETY: the C library hands out an object that stays for the call, with as many headers as it says.
    let (start, headers) = unsafe {
        let object = &*object;
        let headers = std::slice::from_raw_parts(object.dlpi_phdr, object.dlpi_phnum.into());
        (object.dlpi_addr as usize, headers)
    };
    // What may be written has changed since it was read from the file.
    let constant = |flags| flags & libc::PF_W == 0;
    for part in headers.iter().filter(|it| it.p_type == libc::PT_LOAD && constant(it.p_flags)) {
        // SAFETY: takes a number.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.unsigned_abs() as usize;
        let from = start + part.p_vaddr as usize;
        let first = from - from % page;
        let length = from + part.p_memsz as usize - first;
        // SAFETY: these pages are mapped from the file and were never written: reading them again
        // brings the same.
        unsafe { libc::madvise(first as *mut c_void, length, libc::MADV_DONTNEED) };
    }
    1
}
