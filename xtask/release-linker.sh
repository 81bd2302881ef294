#!/bin/sh
# The linker of release programs: $KUBE_VIP_CC, after removing the unwind tables of the Rust code.
#
# A panic aborts, so these tables, a tenth of the program, have no use. With LTO they are emitted in spite of
# -Cforce-unwind-tables=no. A script for lld can discard only all tables or none, and libgcc needs its own: without
# them the first error under RUST_BACKTRACE=1 would abort the program.
set -eu
for argument; do
    case $argument in
    *.rcgu.o) "$("$KUBE_VIP_CC" -print-prog-name=objcopy)" --remove-section=.eh_frame "$argument" ;;
    esac
done
exec "$KUBE_VIP_CC" "$@"
