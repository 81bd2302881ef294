# Imports the image into containerd, and puts a container in the program's place.
systemd-run --quiet --unit runtime --service-type notify containerd --root /tmp/containerd
# The root file system is an overlay already.
ctr images import --snapshotter native kube-vip-*-image.tar

cat >/usr/local/bin/kube-vip <<'END'
#!/bin/sh -e
options="--rm --snapshotter native --net-host --read-only --cgroup /kube-vip-$$ --cpu-shares 0"
for capability in NET_ADMIN NET_RAW BPF PERFMON; do
    options="$options --cap-add CAP_$capability"
done
for path in /etc/kube-vip /run/kube-vip /sys/fs/bpf /sys/fs/cgroup /var/lib/kube-vip; do
    mkdir -p -m 700 $path
    options="$options --mount type=bind,src=$path,dst=$path,options=rbind"
done
exec ctr run $options "$(ctr images list -q | grep /kube-vip:)" kube-vip-$$ /kube-vip "$@"
END
chmod +x /usr/local/bin/kube-vip
# The unit's sandbox would confine ctr, not the agent.
grep -E '^(\[|Exec|WantedBy)' kube-vip.service >/etc/systemd/system/kube-vip.service
