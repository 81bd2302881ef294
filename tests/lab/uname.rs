//! Shows a program the `uname` of another system.

use std::fmt::Write as _;

/// The release and version of real systems.
pub const SYSTEMS: [(&str, &str); 4] = [
    // Raspberry Pi OS
    ("6.12.47+rpt-rpi-2712", "#1 SMP PREEMPT Debian 1:6.12.47-1+rpt1 (2025-09-16)"),
    // Ubuntu
    ("6.8.0-1031-raspi", "#35-Ubuntu SMP PREEMPT_DYNAMIC Thu Jul  3 15:26:22 UTC 2025"),
    // RHEL, whose version says little about its features
    ("5.14.0-570.12.1.el9_6.x86_64", "#1 SMP PREEMPT_DYNAMIC Fri Apr 4 10:41:31 EDT 2025"),
    ("6.12.18-talos", "#1 SMP Tue Mar 11 12:19:42 UTC 2025"),
];

/// The words to put before a command. The command keeps its process id.
pub fn pretend((release, version): (&str, &str)) -> Vec<String> {
    /// The length of each field of `struct utsname`.
    const FIELD: usize = 65;

    let mut hex = String::new();
    for field in ["Linux", "n1", release, version] {
        for byte in format!("{field:\0<FIELD$}").bytes() {
            let _ = write!(hex, "{byte:02x}");
        }
    }
    let words = format!(
        "strace -D -f -qq -o /dev/null -e trace=uname -e inject=uname:poke_exit=@arg1={hex}"
    );
    words.split(' ').map(str::to_owned).collect()
}
