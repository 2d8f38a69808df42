#!/bin/sh
# Checks what config/deploy/release has made for this machine: installs it, runs it, and removes it. It
# needs root, skopeo, umoci and Helm, and changes nothing outside of its own namespaces.
#
#   tests/e2e/tuning/release.sh DIRECTORY [EARLIER.deb]
#
# With EARLIER.deb, the upgrade under load begins at that package.
set -eu
here=$(realpath "$(dirname "$0")")
earlier=${2:+$(realpath "$2")}
cd "$1"
machine=$(uname -m)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
isolated() { unshare --net --pid --fork --mount-proc "$@"; }

echo "== checksums"
sha256sum --check --strict SHA256SUMS
[ "$(wc -l <SHA256SUMS)" = "$(find . -name 'weir*' | wc -l)" ]

echo "== static binary"
tar -xf weir-*-linux-"$machine".tar.gz -C "$work" --strip-components=1
version=$("$work/weir" --version | cut -d' ' -f2)
isolated "$here/empty-root.sh" "$work/weir"

echo "== packages"
deb=$PWD/weir_${version}_$(dpkg --print-architecture).deb
isolated "$here/package.sh" "${earlier:-$deb}" "$deb"
rpm --root "$work/rpm" --install --nodeps --noscripts "$PWD/weir-$version-1.$machine.rpm"
chroot "$work/rpm" /usr/bin/weir check

echo "== image"
image=weir-$version-image-$machine.tar
skopeo copy --quiet "docker-archive:$image" "dir:$work/docker"
skopeo copy --quiet "oci-archive:$image:$version" "oci:$work/layout:$version"
umoci unpack --image "$work/layout:$version" "$work/bundle"
# Does what a container engine would do with the configuration of the image.
# shellcheck disable=SC2016
isolated python3 -c '
import json, os, subprocess, sys
process = json.load(open(sys.argv[1] + "/config.json"))["process"]
root = sys.argv[1] + "/rootfs"
os.mkdir(root + "/proc")
subprocess.run(["mount", "-t", "proc", "proc", root + "/proc"], check=True)
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
inside = ["env", "-i", *process["env"], "/usr/sbin/chroot", "--userspec={uid}:{gid}".format(**process["user"]), root]
subprocess.Popen(inside + process["args"])
curl = "curl --silent --fail --retry 30 --retry-delay 1 --retry-connrefused 127.0.0.1:8080"
assert b"weir works" in subprocess.check_output(curl.split())
subprocess.run(inside + ["weir", "ctl", "status"], check=True)
' "$work/bundle"

echo "== the same binary everywhere"
cmp "$work/weir" "$work/rpm/usr/bin/weir"
cmp "$work/weir" "$work/bundle/rootfs/usr/bin/weir"
dpkg-deb --fsys-tarfile "$deb" | tar -xO ./usr/bin/weir | cmp "$work/weir"

echo "== chart, schema, manual"
helm lint --strict "weir-$version.tgz"
helm template "weir-$version.tgz" --kube-version 1.34 | grep -F "image: \"weir:$version\""
python3 -c 'import json, sys; assert json.load(sys.stdin)["properties"]["site"]' <"weir-$version-schema.json"
tar -tf "weir-$version-manual.tar.gz" "weir-$version-manual/index.html"

echo "== licence"
has_licence() { grep -F "TERMS AND CONDITIONS FOR USE" >/dev/null; }
for folder in "$work" "$work/rpm/usr/share/doc/weir" "$work/bundle/rootfs/usr/share/doc/weir"; do
    has_licence <"$folder/LICENSE"
done
dpkg-deb --fsys-tarfile "$deb" | tar -xO ./usr/share/doc/weir/LICENSE | has_licence
tar -xOf "weir-$version.tgz" weir/LICENSE | has_licence
tar -xOf "weir-$version-manual.tar.gz" "weir-$version-manual/LICENSE" | has_licence
echo "== passed"
