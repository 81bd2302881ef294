//! Keeps glibc from loading the host's NSS modules; see [`name_service`].

use std::io;
use std::net::IpAddr;

use kube_vip_base::name_service;

/// Restricts glibc's name lookups to its built-in sources, so that it never loads the host's NSS modules.
///
/// This must run before any lookup, and before a second thread starts.
#[cfg(target_env = "gnu")]
pub(crate) fn forbid_modules() {
    use std::ffi::{CString, c_char, c_int};

    unsafe extern "C" {
        /// Declared in `nss.h`.
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }

    let host_sources = name_service::built_in_sources("hosts").join(" ");
    let host_sources = CString::new(host_sources).unwrap_or_default();
    let sources_by_database = [
        (c"passwd", c"files"),
        (c"group", c"files"),
        (c"initgroups", c"files"),
        (c"services", c"files"),
        (c"protocols", c"files"),
        (c"hosts", host_sources.as_c_str()),
    ];

    for (database, sources) in sources_by_database {
        // SAFETY: Both are valid C strings, and glibc copies what it keeps of them.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}

/// Other C libraries have no modules.
#[cfg(not(target_env = "gnu"))]
pub(crate) fn forbid_modules() {}

pub(crate) async fn host_addresses(name: &str) -> io::Result<Vec<IpAddr>> {
    let name = name.to_owned();
    tokio::task::spawn_blocking(move || name_service::host_addresses(&name)).await?
}
