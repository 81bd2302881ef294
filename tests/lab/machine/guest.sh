#!/bin/busybox sh
# PID 1 of a guest: runs each line from the console, and answers with its output and exit status.
/bin/busybox --install -s /bin
export PATH=/bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
mount -t tmpfs tmpfs /run
mount -t bpf bpf /sys/fs/bpf
mount -t cgroup2 cgroup2 /sys/fs/cgroup
while read -r module; do insmod "$module"; done </machine/order
stty -echo
printf '\nguest-status 0\n'
while read -r line; do
    sh -ec "$line" </dev/null >/tmp/output 2>&1
    status=$?
    cat /tmp/output
    printf '\nguest-status %d\n' "$status"
done
