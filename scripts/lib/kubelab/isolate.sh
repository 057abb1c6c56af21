#!/bin/bash
# Runs a command as a machine of its own, with loopback as its only network. Usage, in an empty folder and an unused cgroup:
#
#     unshare --cgroup --mount bash isolate.sh COMMAND...
set -euo pipefail

if [[ $1 != --inside ]]; then
  # Mounted again, each hierarchy shows only this cgroup and what is below it.
  hierarchies=$(grep -E '^\S+ /sys/fs/cgroup\S* cgroup2? ' /proc/self/mounts)
  mkdir cgroup && mount -t tmpfs -o mode=755 tmpfs cgroup
  while read -r _ target type options _; do
    folder=${target#/sys/fs/}
    mkdir -p "$folder" && mount -t "$type" -o "$options" cgroup "$folder"
    [[ ! -e $folder/cgroup.clone_children ]] || echo 1 >"$folder/cgroup.clone_children"
    mkdir -p "$folder/node" && echo $$ >"$folder/node/cgroup.procs"
  done <<<"$hierarchies"
  find /sys/fs/cgroup -maxdepth 1 -type l -exec cp -P {} cgroup \;
  exec unshare --net --pid --ipc --uts --fork --kill-child --mount-proc bash "$0" --inside "$@"
fi
shift

umount --lazy /sys
mount -t sysfs -o ro sysfs /sys
mount --move cgroup /sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /dev/shm
for name in lib log; do
  mkdir -p $name && mount --bind $name /var/$name
done
for name in etc opt usr; do
  mkdir -p overlay/$name/{upper,work}
  mount -t overlay -o "lowerdir=/$name,upperdir=overlay/$name/upper,workdir=overlay/$name/work" overlay /$name
done

mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
# The kubelet insists on these values, which belong to the whole machine. It gets private files instead.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p /run) && echo "${setting#*=}" >"$file"
  mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared / # only with containers: unshare has cut the link to the machine's mounts

ip link set lo up
exec tini -- "$@"
