#!/usr/bin/env bash
# Boots a machine: creates its root file system, and runs systemd as its PID 1. `Machine` in ../src/machine.rs runs
# this script.
#
#   node.sh NAME ADDRESS DISK PROGRAMS
#
# The machine's /usr, /etc and /var are overlays of the host's directories and PROGRAMS, and their changes are stored in
# DISK. The machine cannot change the host, because it has its own processes, network, host name and cgroups.
set -euo pipefail
name=$1 address=$2 disk=$3 programs=$4

if [ $$ != 1 ]; then
    # Create the machine's cgroup below the current one, so that the current limits also apply to the machine.
    while IFS=: read -r _ controllers path; do
        case $controllers in
            '') cgroup=/sys/fs/cgroup/unified && [ -d $cgroup ] || cgroup=/sys/fs/cgroup ;;
            *) cgroup=/sys/fs/cgroup/${controllers#name=} ;;
        esac
        cgroup=${cgroup}${path%/}
        for old in "$cgroup"/kms-lab-*; do # Remove the cgroups of machines that have stopped.
            [ -e "/proc/${old##*-}" ] || find "$old" -depth -type d -exec rmdir {} + 2>/dev/null || true
        done
        cgroup=$cgroup/kms-lab-$$
        mkdir -p "$cgroup" # A stopped machine may have had the same process ID.
        if [ "$controllers" = cpuset ]; then
            cat "$cgroup/../cpuset.cpus" >"$cgroup/cpuset.cpus"
            cat "$cgroup/../cpuset.mems" >"$cgroup/cpuset.mems"
        fi
        echo $$ >"$cgroup/cgroup.procs"
    done <<<"$(cat /proc/self/cgroup)" # Read the whole file first, because each move changes it.
    exec 9</proc/self/ns/net
    exec unshare --net --mount --uts --ipc --pid --cgroup --fork --kill-child "$0" "$@"
fi

hostname "$name"
ip link set lo up
# After a power failure, the kernel may not have removed the previous veth pair yet.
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
    # Do not inherit the host's services, mounts and DNS servers.
    rm -rf "$root"/etc/systemd/system/* "$root"/etc/{fstab,resolv.conf}
    touch "$root/etc/resolv.conf"
    # Otherwise, each run of apt reads all package lists, and takes half a minute to index the man pages.
    rm -f "$root/var/lib/man-db/auto-update"
    rm -rf "$root"/var/lib/apt/lists/*
    tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
    echo "$name" >"$root/etc/hostname"
    { echo '127.0.0.1 localhost' && cat "$disk/hosts"; } >"$root/etc/hosts"
fi
# containerd uses overlayfs for its snapshots, so they cannot be stored on another overlay.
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

# Make the sysctls read-only, except those of the machine's network namespace. kubelet tries to set a few sysctls
# unless they already have the values that it requires, so mount files with those values over them.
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
mount --make-rshared / # systemd needs shared mounts for credentials, and kubelet needs them for volumes.
exec env -i container=lab PATH=/usr/sbin:/usr/bin /lib/systemd/systemd
