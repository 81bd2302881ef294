//! The `kube-vip` binary. Its commands are in `kube_vip::cli`.

use std::process::ExitCode;

fn main() -> ExitCode {
    kube_vip::cli::main()
}
