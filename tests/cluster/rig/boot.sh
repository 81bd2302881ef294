#!/bin/bash
# PID 1 of a node: gives it mounts of its own, then runs containerd, and the kubelet while it is wanted.
# What it is called, its addresses and its disk come with the environment.
set -eu
hostname "$NAME"

# Copies of these mounts would keep the networks of hosts that have ended.
for old in $(awk '/ - nsfs / { print $5 }' /proc/self/mountinfo | sort -u); do umount -l "$old"; done
umount -l /sys
mount -t sysfs sysfs /sys
mount -t bpf bpf /sys/fs/bpf
if [ -z "$HIERARCHIES" ]; then
    unified=/sys/fs/cgroup
else
    # Controllers are where the machine has them.
    unified=/sys/fs/cgroup/unified
    mount -t tmpfs cgroup /sys/fs/cgroup
    for each in $HIERARCHIES; do
        mkdir "/sys/fs/cgroup/${each%%=*}"
        mount -t cgroup -o "${each#*=}" cgroup "/sys/fs/cgroup/${each%%=*}"
    done
    mkdir "$unified"
fi
mount -t cgroup2 cgroup2 "$unified"
# Controllers are for groups below the first one only as long as no process is in that.
mkdir -p "$unified/init"
echo 0 >"$unified/init/cgroup.procs"
mount -t tmpfs tmpfs /run
mkdir /run/lock /run/node

# The machine's files below, what this node changes above.
for directory in etc opt root var; do
    mkdir -p "$DISK/$directory" "$DISK/work/$directory"
    mount -t overlay -o "lowerdir=/$directory,upperdir=$DISK/$directory,workdir=$DISK/work/$directory" \
        overlay "/$directory"
done
# Containers have overlays of their own, which cannot lie upon one.
for directory in containerd etcd kubelet kube-vip; do
    mkdir -p "$DISK/lib/$directory" "/var/lib/$directory"
    mount --bind "$DISK/lib/$directory" "/var/lib/$directory"
done
# These belong to the whole machine. The kubelet sets them: it finds what it wants, and is left to write.
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    path=${setting%=*}
    echo "${setting#*=}" >"/run/node/${path##*/}"
    mount --bind "/run/node/${path##*/}" "/proc/sys/$path"
done
mount --make-rshared /

# The cable comes from outside.
until [ -e /sys/class/net/eth0 ]; do sleep 0.02; done
for setting in ipv4/ip_forward=1 ipv6/conf/all/forwarding=1 ipv6/conf/all/accept_dad=0 \
    ipv6/conf/default/accept_dad=0 ipv4/conf/default/rp_filter=2; do
    echo "${setting#*=}" >"/proc/sys/net/${setting%=*}"
done
ip link set lo up
ip link set eth0 up
ip addr add "$ADDRESS/24" dev eth0
ip addr add "$ADDRESS6/64" dev eth0 nodad
ip route add default via "$GATEWAY"
network=${ADDRESS%.*}
for other in 1 2 3; do
    [ "$other" = "$NUMBER" ] || ip route add "10.244.$other.0/24" via "$network.$((10 + other))"
done

echo "$NAME" >/etc/hostname
{
    echo "127.0.0.1 localhost"
    for other in 1 2 3; do echo "$network.$((10 + other)) n$other"; done
} >/etc/hosts
: >/etc/resolv.conf
mkdir -p /etc/cni/net.d /etc/containerd /etc/default /opt/cni/bin
[ -e /opt/cni/bin/bridge ] || cp /usr/lib/cni/* /opt/cni/bin/
cat >/etc/cni/net.d/10-pods.conflist <<EOF
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {"type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true, "ipam": {
    "type": "host-local", "ranges": [[{"subnet": "10.244.$NUMBER.0/24"}]], "routes": [{"dst": "0.0.0.0/0"}]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
EOF
# Where root may not lower its oom_score_adj, runc fails unless it is spared that.
cat >/etc/containerd/config.toml <<EOF
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "$PAUSE"
  restrict_oom_score_adj = true
  # A test's registry on the client stands in for any other.
  registry.mirrors."*".endpoint = ["http://$network.201:5000"]
EOF

export PATH="$PROGRAMS:$PATH"
ulimit -n 1048576 2>/dev/null || true
set +e
while :; do
    containerd >>"$DISK/containerd.log" 2>&1
    sleep 1
done &
while :; do
    if [ -e /var/lib/kubelet/wanted ]; then
        # As the unit of Kubernetes' own package has it.
        KUBELET_KUBEADM_ARGS='' KUBELET_EXTRA_ARGS=''
        [ ! -e /var/lib/kubelet/kubeadm-flags.env ] || . /var/lib/kubelet/kubeadm-flags.env
        . /etc/default/kubelet
        # Older releases of kubeadm write a flag that no kubelet has any more.
        KUBELET_KUBEADM_ARGS=$(echo "$KUBELET_KUBEADM_ARGS" | sed 's/--pod-infra-container-image=[^ ]*//')
        kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \
            --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml \
            $KUBELET_KUBEADM_ARGS $KUBELET_EXTRA_ARGS >>"$DISK/kubelet.log" 2>&1 &
        echo $! >/run/node/kubelet
        wait $!
        rm -f /run/node/kubelet
    fi
    sleep 0.2
done
