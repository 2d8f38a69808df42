#!/bin/sh
# Runs a static weir with the three lines of the README in a directory that has nothing else, not even
# /dev or /proc. Checks that it serves, upgrades, resolves names, and says what it lacks.
#
#   unshare --net --pid --fork --mount-proc tests/e2e/tuning/empty-root.sh BINARY
set -eu
readme=$(dirname "$0")/../../../README.md
root=/mnt/root

fail() {
    echo "empty-root.sh: $*" >&2
    cat /mnt/log >&2
    exit 1
}
await_log() {
    for _ in $(seq 300); do
        ! grep -qF "$1" /mnt/log || return 0
        sleep 0.1
    done
    fail "the log lacks: $1"
}
get() {
    curl --silent --fail --insecure --noproxy '*' --retry 30 --retry-delay 1 --retry-all-errors \
        --connect-to ::127.0.0.1: --output /dev/null "$@" || fail "no response: $*"
}
start() {
    : >/mnt/log
    chroot $root /weir run -c /weir.toml >>/mnt/log 2>&1 &
    weir=$!
    await_log "all workers serve"
}

ip link set lo up
exec 3<"$1"
lines=$(grep -m1 -A2 -xF '[[site]]' "$readme")
mount -t tmpfs tmpfs /mnt
mkdir $root
cat <&3 >$root/weir
chmod 755 $root/weir
$root/weir bench serve 127.0.0.1:8000 >/dev/null &

echo "$lines" >$root/weir.toml
start
get http://example.org/
get --http2 https://www.example.org/
await_log "/proc is not mounted"
chroot $root /weir ctl status >/dev/null || fail "weir ctl does not find the admin socket"
kill -USR2 $weir
await_log "stopped, 0 connections aborted"
get https://example.org/
successor=$(pgrep --newest --full '^/weir run')
kill "$successor"
await_log "connections aborted pid=$successor"

# A module of nsswitch.conf must not be loaded: this one would hide /etc/hosts.
mkdir $root/etc
echo "hosts: absent [UNAVAIL=return] files" >$root/etc/nsswitch.conf
echo "127.0.0.1 app.internal" >$root/etc/hosts
cat >$root/weir.toml <<END
user = "1000:1000"
admin = { address = "127.0.0.1:9901" }
dns = { resolver = "system" }

[[site]]
hosts = ["example.org"]
backends = ["app.internal:8000"]

[[site.route]]
path = "/secure"
group = "secure"

[[group]]
name = "secure"
backends = ["127.0.0.1:8443"]
tls = { server_name = "example.org" }
END
# The user needs a place for its token.
rm -r $root/run
mkdir $root/run
start
get https://example.org/
await_log "generated a token"
await_log "this binary is statically linked"
await_log "this system has no CA certificates"
[ "$(stat -c %u /proc/$weir)" = 1000 ] || fail "weir runs as another user"
