#!/bin/sh
set -e
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi
# Static Pods use the same directories, even the same instance name, so no file is known to be the unit's.
if [ "$1" = purge ]; then
    for directory in /etc/kube-vip /var/lib/kube-vip; do
        if [ -d $directory ] && ! rmdir $directory 2>/dev/null; then
            echo "kube-vip: keeping $directory; delete it unless a Pod or another instance uses it"
        fi
    done
fi
