#!/bin/sh
set -e
[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload

# A new installation has no configuration, so nothing is started.
pid=$(systemctl show --property MainPID --value kube-vip.service)
[ "${pid:-0}" != 0 ] || exit 0

status=0
kube-vip upgrade --pid "$pid" || status=$?
if [ "$status" = 3 ]; then
    systemctl try-restart kube-vip.service
elif [ "$status" != 0 ]; then
    echo "kube-vip: the new version is not running; remove the cause, and run: kube-vip upgrade" >&2
fi
