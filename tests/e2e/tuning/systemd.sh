#!/bin/bash
# Boots a Debian system in namespaces, and checks the package under its systemd: that it starts in its
# sandbox, is upgraded under load, and finishes the connections of all its processes when it is stopped.
#
#   mmdebstrap --variant=apt --include=systemd,dbus bookworm ROOT
#   unshare --net --pid --fork --mount-proc tests/e2e/tuning/systemd.sh ROOT OLD.deb NEW.deb
#
# ROOT does not change: all changes go to an overlay, which disappears with the namespaces.
set -eu
root=/mnt/root
cgroup=/mnt/cgroup/weir-test-$RANDOM

inside() { nsenter --all --target "$init" "$@"; }
fail() {
    echo "systemd.sh: $*" >&2
    inside journalctl --unit weir --no-pager >&2
    exit 1
}
property() { inside systemctl show weir --value --property "$1"; }
await() {
    for _ in $(seq 300); do
        ! "$@" 2>/dev/null || return 0
        sleep 0.1
    done
    fail "timed out: $*"
}
has_booted() { init=$(pgrep -x -P "$machine" systemd) && inside systemctl --quiet is-active multi-user.target; }
is_replaced() { [ "$(property MainPID)" != "$1" ]; }
shut_down() {
    kill -KILL "$machine"
    wait
    await find "$cgroup" -depth -type d -delete
} 2>/dev/null

mount -t tmpfs tmpfs /mnt
mkdir /mnt/{upper,work,root,cgroup}
mount -t overlay -o "lowerdir=$1,upperdir=/mnt/upper,workdir=/mnt/work" overlay $root
cp "$2" $root/old.deb
cp "$3" $root/new.deb
mount -t tmpfs -o mode=755 tmpfs $root/dev
mkdir $root/dev/pts $root/previous
cp -a /dev/{null,zero,full,random,urandom,tty} $root/dev
mount -t devpts -o newinstance devpts $root/dev/pts
ln -s pts/ptmx $root/dev/ptmx
mount -t cgroup2 none /mnt/cgroup
mkdir "$cgroup"
# The settings of the kernel are read-only, so that the system cannot change those of this machine.
(
    echo $BASHPID >"$cgroup/cgroup.procs"
    cd $root
    exec unshare --cgroup --ipc --mount --pid --uts --kill-child sh -ec '
        mount -t proc proc proc
        mount --bind -o ro proc/sys proc/sys
        mount -t sysfs -o ro sysfs sys
        mount -t cgroup2 none sys/fs/cgroup
        pivot_root . previous
        umount --lazy /previous
        exec setpriv --bounding-set -sys_module,-sys_time env -i container=other /lib/systemd/systemd'
) &
machine=$!
trap shut_down EXIT
await has_booted

inside dpkg --install /old.deb
curl --silent 127.0.0.1:8080 | grep -q "weir works" || fail "the package did not start weir"
old=$(property MainPID)
inside weir bench http --connections 20 --rate 500 --duration 15 http://127.0.0.1:8080/ >/mnt/report &
load=$!
inside dpkg --install /new.deb
await is_replaced "$old"
wait $load || fail "weir bench ended with exit code $?"
head -4 /mnt/report
! grep -q " 0 reopened" /mnt/report || fail "the upgrade did not end during the load"
if grep -q ^failed /mnt/report || ! grep -q " 0 unfinished" /mnt/report; then
    fail "requests were lost"
fi

# A connection keeps the old process for longer than the watchdog would wait.
inside weir bench serve --echo 127.0.0.1:8000 >/dev/null 2>&1 &
cat >>$root/etc/weir/weir.toml <<END
[[listener]]
name = "echo"
protocol = "tcp"
address = "127.0.0.1:7000"
group = "echo"

[[group]]
name = "echo"
backends = ["127.0.0.1:8000"]
END
inside systemctl reload weir
connect() { exec 3<>/dev/tcp/127.0.0.1/7000; }
echoes() { (echo ping >&3 && read -r -t 5 reply <&3 && [ "$reply" = ping ]); }
await connect
echoes || fail "the new listener does not serve"
old=$(property MainPID)
inside systemctl kill --signal=USR2 --kill-whom=main weir
await is_replaced "$old"
inside systemctl stop --no-block weir
sleep 15
echoes || fail "the stop did not wait for the connection of the old process"
exec 3>&-
inside systemctl stop weir
[ "$(property Result) $(property NRestarts)" = "success 0" ] || fail "the service has failed"
inside dpkg --purge weir
echo "== passed"
