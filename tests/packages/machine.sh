#!/usr/bin/env bash
# Boots a copy of the root directory SYSTEM, and ends with the status of a script that its systemd runs.
# The machine has FOLDER as /mnt, where it finds the packages and writes its log.
#
# tests/packages/systemd.sh calls it in namespaces and in a control group of its own: machine.sh SYSTEM FOLDER SCRIPT [ARGUMENT...]
set -euo pipefail
machine=$2/machine
mkdir -p "$machine"
# On an overlay, systemd could not map the owner of a state directory, as it does on a real disk.
mount -t tmpfs tmpfs "$machine"
cp --archive "$1/." "$machine"
echo '127.0.0.1 localhost' >"$machine/etc/hosts"
cp "$3" "$machine/usr/bin/trial"
cd "$machine"
mount --bind "$2" mnt
mount -t proc proc proc
# A systemd raises limits there that are the whole machine's.
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
for folder in dev run tmp; do mount -t tmpfs -o mode=1777 tmpfs "$folder"; done
for device in null zero full random urandom tty; do cp --archive "/dev/$device" dev; done
mkdir dev/{pts,shm}
mount -t devpts -o newinstance devpts dev/pts
ln -s pts/ptmx dev/ptmx
ip link set lo up

# Nothing but the script is started.
rm -rf {etc,usr/lib}/systemd/system/*.wants
mkdir -p run/systemd/system
cat >run/systemd/system/trial.service <<U
[Unit]
SuccessAction=exit
FailureAction=exit
FailureActionExitStatus=1
[Service]
Type=oneshot
TimeoutStartSec=180
ExecStart=/usr/bin/trial ${*:4}
StandardOutput=append:/mnt/log
StandardError=append:/mnt/log
U
pivot_root . .
umount --lazy .
exec env --ignore-environment container=trial /lib/systemd/systemd --unit=trial.service
