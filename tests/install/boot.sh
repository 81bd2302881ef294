# PID 1 of a container: boots the systemd of $IMAGE on an overlay in the current directory.
mkdir upper work root
mount -t overlay -o "lowerdir=$IMAGE,upperdir=upper,workdir=work" overlay root
cd root
mkdir -p dev proc run sys release usr/local/bin var/lib/dpkg
mount --bind -o ro "$RELEASE" release
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
mkdir dev/pts
mount -t devpts -o newinstance devpts dev/pts
ln -s pts/ptmx dev/ptmx
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev

# The kernel is shared with the machine: only the network's parameters are writable.
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
mount --bind -o ro /sys sys
mount --bind /sys/fs/bpf sys/fs/bpf
mount -t cgroup2 cgroup2 sys/fs/cgroup

# For the same reason no unit starts but the journal.
rm -rf usr/lib/systemd/system/*.wants usr/lib/systemd/system-generators
mkdir -p etc/systemd/system/multi-user.target.wants
ln -s /usr/lib/systemd/system/systemd-journald.service etc/systemd/system/multi-user.target.wants
# Its cgroup programs would get new ids at each daemon-reload, and show up as changes of the host.
sed -i '/^IPAddressDeny=/d; /^DeviceAllow=/d; /^ProtectClock=/d' usr/lib/systemd/system/systemd-journald.service
# The image's packages were unpacked, never configured.
cp usr/share/base-passwd/passwd.master etc/passwd
cp usr/share/base-passwd/group.master etc/group
touch etc/hosts etc/resolv.conf
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id

mkdir old
pivot_root . old
umount -l /old
mount --make-rshared /
exec env -i container=lab /usr/lib/systemd/systemd --unit=multi-user.target
