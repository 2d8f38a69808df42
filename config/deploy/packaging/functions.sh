# shellcheck shell=bash
# Functions for the scripts in config/deploy, which source this file in the root of the repository.

# Every file in an archive gets the time of the last commit, so that the same input gives the same bytes.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}

fail() {
    echo "${0##*/}: $*" >&2
    exit 1
}

# Prints the machine that a binary is for, as `uname -m` would.
machine_of() {
    case $(LC_ALL=C readelf --file-header "$1") in
        *X86-64*) echo x86_64 ;;
        *AArch64*) echo aarch64 ;;
        *) fail "$1 is not a binary for x86_64 or aarch64" ;;
    esac
}

# Prints the name of a machine in Debian and in OCI images.
architecture_of() {
    case $1 in
        x86_64) echo amd64 ;;
        aarch64) echo arm64 ;;
    esac
}

is_static() { [[ $(LC_ALL=C readelf --program-headers "$1") != *INTERP* ]]; }

# A package or an image may replace a weir that serves Kubernetes. The binary need not run here.
require_kubernetes() {
    ! LC_ALL=C grep -qF 'this weir was built without Kubernetes' "$1" ||
        fail "$1 lacks Kubernetes: build it with --features kubernetes"
}

# Copies a binary without its debug information. The names of functions stay, for backtraces and perf.
copy_stripped() {
    local machine strip=strip
    machine=$(machine_of "$1")
    [ "$machine" = "$(uname -m)" ] || strip=$machine-linux-gnu-strip
    mkdir -p "$(dirname "$2")"
    "$strip" --strip-debug -o "$2" "$1"
    chmod 755 "$2"
}

# Runs tar without recording the time, the order of the file system or the user of this machine.
stable_tar() { tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner --owner=0 --group=0 "$@"; }
