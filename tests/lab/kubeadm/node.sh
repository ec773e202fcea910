#!/usr/bin/env bash
# Boots a machine: makes its file system, and becomes its PID 1, systemd. `Machine` in ../src/machine.rs runs it.
#
#   node.sh NAME ADDRESS DISK PROGRAMS
#
# The machine sees /usr, /etc and /var of this one, with PROGRAMS above them, and writes its changes to DISK. It can change
# nothing else: it has its own processes, network, host name and cgroups.
set -euo pipefail
name=$1 address=$2 disk=$3 programs=$4

if [ $$ != 1 ]; then
    # A cgroup below that of this process, so that its limits also hold for the machine.
    while IFS=: read -r _ controllers path; do
        case $controllers in
            '') cgroup=/sys/fs/cgroup/unified && [ -d $cgroup ] || cgroup=/sys/fs/cgroup ;;
            *) cgroup=/sys/fs/cgroup/${controllers#name=} ;;
        esac
        cgroup=${cgroup}${path%/}
        for old in "$cgroup"/kms-lab-*; do # of machines that have ended
            [ -e "/proc/${old##*-}" ] || find "$old" -depth -type d -exec rmdir {} + 2>/dev/null || true
        done
        cgroup=$cgroup/kms-lab-$$
        mkdir -p "$cgroup" # a machine that has ended may have had the same process ID
        if [ "$controllers" = cpuset ]; then
            cat "$cgroup/../cpuset.cpus" >"$cgroup/cpuset.cpus"
            cat "$cgroup/../cpuset.mems" >"$cgroup/cpuset.mems"
        fi
        echo $$ >"$cgroup/cgroup.procs"
    done <<<"$(cat /proc/self/cgroup)" # read at once, because each move changes the file
    exec 9</proc/self/ns/net
    exec unshare --net --mount --uts --ipc --pid --cgroup --fork --kill-child "$0" "$@"
fi

hostname "$name"
ip link set lo up
# After a power cut, the kernel takes its time to remove the old cable.
nsenter --net=/proc/self/fd/9 ip link delete "$name" 2>/dev/null || true
ip link add eth0 type veth peer name "$name" netns /proc/self/fd/9
nsenter --net=/proc/self/fd/9 ip link set "$name" master lan up
exec 9<&-
ip address add "$address/24" dev eth0
ip link set eth0 up
ip route add default via "${address%.*}.1"

mount --make-rprivate /
root=$disk/root
mkdir -p "$root"
mount -t tmpfs -o mode=755 root "$root"
mkdir "$root"/{usr,etc,var,opt,dev,proc,sys,run,tmp,old}
is_new=$([ -d "$disk/upper" ] || echo yes)
for link in bin sbin lib lib64; do ln -s "usr/$link" "$root/$link"; done
for directory in usr etc var; do
    lower=/$directory
    [ ! -d "$programs/$directory" ] || lower=$programs/$directory:$lower
    mkdir -p "$disk"/{upper,work}/"$directory"
    mount -t overlay -o "lowerdir=$lower,upperdir=$disk/upper/$directory,workdir=$disk/work/$directory" "$directory" "$root/$directory"
done
if [ "$is_new" ]; then
    rm -rf "$root"/etc/systemd/system/* "$root"/etc/{fstab,resolv.conf} # what this machine starts, mounts and asks
    touch "$root/etc/resolv.conf"
    rm -f "$root/var/lib/man-db/auto-update" # otherwise, each apt takes half a minute to index the man pages
    rm -rf "$root"/var/lib/apt/lists/* # otherwise, each apt reads them all
    tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
    echo "$name" >"$root/etc/hostname"
    { echo '127.0.0.1 localhost' && cat "$disk/hosts"; } >"$root/etc/hosts"
fi
# The layers of containers cannot be on an overlay.
mkdir -p "$disk"/{containerd,home,opt} "$root/var/lib/containerd" "$root/root"
mount --bind "$disk/containerd" "$root/var/lib/containerd"
mount --bind "$disk/home" "$root/root"
mount --bind "$disk/opt" "$root/opt"
mount -t tmpfs -o mode=755 run "$root/run"
mount -t tmpfs -o mode=1777 tmp "$root/tmp"

mount -t tmpfs -o mode=755 dev "$root/dev"
for device in null zero full random urandom tty kmsg; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
done
mkdir "$root"/dev/{pts,shm}
mount -t devpts -o newinstance,ptmxmode=0666,mode=620 devpts "$root/dev/pts"
mount -t tmpfs shm "$root/dev/shm"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"

# The kernel's settings are read-only, except for those of the machine's own network. kubelet wants some values, and sets
# them where they differ, so it finds them in files.
mount -t proc proc "$root/proc"
mount --bind "$root/proc/sys/net" "$root/old"
mount --bind "$root/proc/sys" "$root/proc/sys"
mount -o remount,bind,ro "$root/proc/sys"
mount --bind "$root/old" "$root/proc/sys/net"
umount "$root/old"
[ ! -e "$root/proc/sysrq-trigger" ] || mount --bind /dev/null "$root/proc/sysrq-trigger"
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$disk/${setting//\//-}
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "$root/proc/sys/${setting%=*}"
done

mount -t sysfs -o ro sysfs "$root/sys"
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mount -t cgroup2 cgroup "$root/sys/fs/cgroup"
else
    mount -t tmpfs -o mode=755 cgroup "$root/sys/fs/cgroup"
    while IFS=: read -r _ controllers _; do
        [ -n "$controllers" ] || continue
        mkdir "$root/sys/fs/cgroup/${controllers#name=}"
        options=$controllers
        case $controllers in name=*) options=none,$controllers ;; esac
        mount -t cgroup -o "$options" cgroup "$root/sys/fs/cgroup/${controllers#name=}"
    done </proc/self/cgroup
fi

cd "$root"
pivot_root . old
umount -l old
mount --make-rshared / # systemd needs it for credentials, and kubelet for volumes
exec env -i container=lab PATH=/usr/sbin:/usr/bin /lib/systemd/systemd
