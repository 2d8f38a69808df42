"""The machine that a page sees: its own files and network, and stubs for its backends."""

import base64
import ctypes
import hashlib
import os
import re
import socket
import subprocess
import threading
from pathlib import Path

# Everything that a page writes, wherever it seems to be, is below this mount.
SCRATCH = Path("/mnt")
HOME = Path("/etc/weir")

TEST_CERTIFICATE = r"""#!/bin/sh -e
new() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 "$@" 2>/dev/null; }
if [ ! -e /etc/weir/ca.pem ]; then
    new -subj '/CN=Test CA' -keyout /etc/weir/ca.key -out /etc/weir/ca.pem
    cat /etc/weir/ca.pem >>/etc/ssl/certs/ca-certificates.crt
fi
names=$(printf 'DNS:%s,' "$@" | sed -E 's/DNS:([0-9.]+),/IP:\1,/g; s/,$//')
new -subj "/CN=$1" -CA /etc/weir/ca.pem -CAkey /etc/weir/ca.key -keyout "$1.key" -out "$1.pem" \
    -addext "subjectAltName=$names" -addext basicConstraints=critical,CA:FALSE
"""

# The backends are on another machine, so that they can have the same ports as the listeners.
SETUP = """
mount -t tmpfs scratch /mnt
mkdir /mnt/bin /mnt/repository /mnt/home
touch /mnt/bin/weir
mount --bind "$1" /mnt/bin/weir
mount --bind -o ro "$2" /mnt/repository
for folder in etc var; do
    mkdir /mnt/$folder /mnt/$folder.work
    mount -t overlay -o lowerdir=/$folder,upperdir=/mnt/$folder,workdir=/mnt/$folder.work $folder /$folder
done
mount -t tmpfs run /run
mount -t tmpfs tmp /tmp
rm -rf /etc/weir /var/lib/weir /var/log/weir
mkdir -p /etc/weir /var/lib/weir /var/log/weir
ln -s /mnt/repository/config /mnt/repository/benches /mnt/repository/tuning /mnt/repository/tests /etc/weir
ip -batch - <<END
netns add far
link add name near type veth peer name far netns far
link set lo up
link set near up
address add 10.0.1.1/16 dev near
route add local 10.0.1.0/24 dev lo
END
ip -netns far -batch - <<END
link set lo up
link set far up
address add 10.0.0.254/16 dev far
route add local 10.0.0.0/24 dev lo
END
"""


def set_up(binary, root, text):
    """Prepares the namespaces that this process is in for a page with this text."""
    subprocess.run(["sh", "-ec", SETUP, "sh", binary, root], check=True)
    names = set(re.findall(r"\b(?:[a-z0-9-]+\.)*example\.(?:org|com|net)\b", text))
    hosts = Path("/etc/hosts")
    hosts.unlink(missing_ok=True)
    hosts.write_text("".join(f"127.0.0.1 {name}\n" for name in ["localhost", *names]))
    tool = SCRATCH / "bin/test-certificate"
    tool.write_text(TEST_CERTIFICATE)
    tool.chmod(0o755)
    (SCRATCH / "home/.curlrc").write_text("fail-with-body\nsilent\nshow-error\n")
    path = f"{SCRATCH}/bin:{os.environ['PATH']}:/usr/sbin:/sbin"
    os.environ.clear()
    os.environ.update(PATH=path, HOME=f"{SCRATCH}/home", TERM="xterm", LANG="C.UTF-8")
    os.environ.update(EDITOR="true", PYTHONUNBUFFERED="1")
    os.chdir(HOME)


def start_stubs(text, is_local_too):
    """Starts a stub for each backend that the text mentions."""
    remote = set(re.findall(r"\b10\.0\.0\.\d+:\d+", text))
    # A thread of its own, because entering a namespace affects the calling thread.
    thread = threading.Thread(target=listen_far, args=[remote])
    thread.start()
    thread.join()
    places = r"backends *= *(?:\[[^]]*\]|\S+)|--backend \S+|backend add .*|backend\]\](?:\n\w+ *=.*)*"
    lists = " ".join(re.findall(places, text)) if is_local_too else ""
    for address in set(re.findall(r"127\.0\.0\.1:\d+|unix:[\w/.-]+", lists)):
        listen(address)


def listen_far(addresses):
    with open("/run/netns/far") as namespace:
        if ctypes.CDLL(None).setns(namespace.fileno(), 0) != 0:
            raise OSError("cannot enter the network of the backends")
    for address in addresses:
        listen(address)


def listen(address):
    host, port = address.split(":")
    if host == "unix":
        Path(port).parent.mkdir(parents=True, exist_ok=True)
        listener = socket.create_server(port, family=socket.AF_UNIX)
    else:
        listener = socket.create_server((host, int(port)))
    threading.Thread(target=accept, args=[listener, address], daemon=True).start()


def accept(listener, address):
    while True:
        connection, _ = listener.accept()
        threading.Thread(target=serve, args=[connection, address], daemon=True).start()


def serve(connection, address):
    with connection, connection.makefile("rb") as reader:
        try:
            while respond(connection, reader, address):
                pass
        except (OSError, ValueError):
            pass  # The client has left, or does not speak HTTP.


def respond(connection, reader, address):
    """Serves one request, and reports whether another can follow."""
    head = ""
    while line := reader.readline().strip():
        head += line.decode("latin-1") + "\n"
    request = re.search(r"^(\S+) (\S+) HTTP/1", head, re.M)
    if not request:
        return False
    fields = {name.lower(): value for name, value in re.findall(r"^(\S+): (.*)", head, re.M)}
    reader.read(int(fields.get("content-length", 0)))
    while "transfer-encoding" in fields:
        length = int(reader.readline(), 16)
        reader.read(length + 2)
        if not length:
            break
    if "upgrade" in fields:
        key = fields.get("sec-websocket-key", "") + "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
        proof = base64.b64encode(hashlib.sha1(key.encode()).digest()).decode()
        connection.sendall(
            "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\n"
            f"Upgrade: {fields['upgrade']}\r\nSec-WebSocket-Accept: {proof}\r\n\r\n".encode()
        )
    if "upgrade" in fields or request[2] == "/hang":
        reader.read()
        return False
    status = re.fullmatch(r"/status/(\d{3})", request[2])
    body = f"{address}\n{head}"
    response = (
        f"HTTP/1.1 {status[1] if status else '200 OK'} \r\nContent-Type: text/plain\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{'' if request[1] == 'HEAD' else body}"
    )
    connection.sendall(response.replace("OK \r", "OK\r", 1).encode("latin-1"))
    return True
