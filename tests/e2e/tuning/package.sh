#!/bin/sh
# The life of a Debian package: installs it, serves with its default configuration as its own user,
# upgrades it under load, removes and purges it. Checks that no request is lost and what stays behind.
#
#   unshare --net --pid --fork --mount-proc tests/e2e/tuning/package.sh OLD.deb NEW.deb [ROOT]
#
# ROOT is the root directory of a Debian system, by default that of this machine. It does not change:
# all changes go to an overlay, which disappears with the namespaces, like every process started here.
# systemd does not run there, so this does what it would do for the unit.
set -eu
old=$1 new=$2 lower=${3:-/}

fail() {
    echo "package.sh: $*" >&2
    cat /mnt/root/run/weir.log >&2 || true
    exit 1
}
inside() { chroot /mnt/root "$@"; }
# Files that differ from those before the installation, except for the records of other programs.
changes() { differences | grep -vxF -f /mnt/before | tr '\n' ' '; }
differences() {
    cd /mnt/upper
    find . | while read -r file; do
        if [ -d "$file" ]; then [ -d "$lower/$file" ]; else cmp -s "$file" "$lower/$file"; fi ||
            echo "${file#.}"
    done | grep -vE '^/var/(lib/dpkg|log/dpkg|cache)|^/etc/[a-z]+-$' | sort
}

mount -t tmpfs tmpfs /mnt
mkdir /mnt/upper /mnt/work /mnt/root
mount -t overlay -o "lowerdir=$lower,upperdir=/mnt/upper,workdir=/mnt/work" overlay /mnt/root
mount --rbind /proc /mnt/root/proc
mount --rbind /dev /mnt/root/dev
mount -t tmpfs tmpfs /mnt/root/run
ip link set lo up
cp "$old" /mnt/root/run/old.deb
cp "$new" /mnt/root/run/new.deb
# What a weir of this machine has left there.
rm -rf /mnt/root/var/lib/weir /mnt/root/var/log/weir
differences >/mnt/before

inside dpkg --no-triggers --install /run/old.deb
unit=/mnt/root/usr/lib/systemd/system/weir.service
start=$(sed -n 's/^ExecStart=//p' $unit)
user=$(sed -n 's/^User=//p' $unit)
inside install -d -o "$user" /run/weir /var/lib/weir /var/log/weir
# The words of the command are separate arguments.
# shellcheck disable=SC2086
chroot /mnt/root setpriv --reuid "$user" --regid "$user" --clear-groups --no-new-privs \
    env RUNTIME_DIRECTORY=/run/weir $start >/mnt/root/run/weir.log 2>&1 &
weir=$!
curl --silent --retry 50 --retry-delay 1 --retry-connrefused --max-time 30 127.0.0.1:8080 |
    grep -q "weir works" || fail "the default configuration does not serve"
[ "$(stat -c %u /proc/$weir)" = "$(inside id -u weir)" ] || fail "weir runs as another user"
[ "$(inside stat -c %a:%G /etc/weir/weir.toml)" = 640:weir ] || fail "all users read the configuration"
inside weir ctl status >/dev/null || fail "weir ctl does not find the admin socket"

inside dpkg --no-triggers --install /run/new.deb
inside weir bench http --connections 20 --rate 500 --duration 10 http://127.0.0.1:8080/ >/mnt/report &
load=$!
sleep 1
kill -USR2 $weir
wait $weir || fail "the old process ended with exit code $?"
wait $load || fail "weir bench ended with exit code $?"
cat /mnt/report
! grep -q " 0 reopened" /mnt/report || fail "the upgrade did not end during the load"
if grep -q ^failed /mnt/report || ! grep -q " 0 unfinished" /mnt/report; then
    fail "requests were lost"
fi

heir=$(pgrep -P 1 -x weir) || fail "no process took over"
[ "/proc/$heir/exe" -ef /mnt/root/usr/bin/weir ] || fail "the new process runs the old binary"
kill -TERM "$heir"
while [ -e "/proc/$heir" ]; do sleep 0.1; done
inside dpkg --no-triggers --remove weir
# What stays is the configuration, the user it names, and whether the service is enabled.
enabled="/etc/systemd/system/multi-user.target.wants/weir.service "
[ -e /mnt/root/usr/bin/systemctl ] || enabled=
users="/etc/group /etc/gshadow /etc/logrotate.d/weir /etc/passwd /etc/shadow "
kept="$users$enabled/etc/weir /etc/weir/weir.toml "
[ "$(changes)" = "$kept" ] || fail "after the removal differ: $(changes)"
inside dpkg --no-triggers --purge weir
[ -z "$(changes)" ] || fail "after the purge differ: $(changes)"
