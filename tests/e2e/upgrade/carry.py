"""Upgrades weir under open TCP connections and WebSockets, with `carry_connections`.

  unshare -npf --mount-proc --kill-child python3 carry.py WEIR                  9,000 connections, ten upgrades
  unshare -npf --mount-proc --kill-child python3 carry.py WEIR --stalled 40     some clients never read
  unshare -npf --mount-proc --kill-child python3 carry.py WEIR --kill new       a process dies meanwhile
  unshare -npf --mount-proc --kill-child python3 carry.py WEIR --programs       psql, mosquitto_sub and openssl

Half of the connections have TLS on the side of the client, and half on that of the backend. All send numbered
messages to a backend that returns them. The upgrades change the driver and the number of workers.
"""

import argparse
import glob
import os
import random
import re
import resource
import select
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from pathlib import Path

PATIENCE = 120
BACKEND, SECURE_BACKEND = 9000, 9001
REQUEST = (
    b"GET /chat HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
)
SWITCH = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
BULK = random.randbytes(1 << 20)
MESSAGES_PER_SECOND = 1000
WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


def run(command):
    result = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=PATIENCE)
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return result.stdout.strip()


def succeeds(command):
    return subprocess.run(command, shell=True, capture_output=True).returncode == 0


def start(command, **options):
    return subprocess.Popen(f"exec {command}", shell=True, text=True, **options)


def wait_until(what, condition, pause=0.05):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"gave up waiting until {what}"
        time.sleep(pause)


def descriptors(pid):
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return 0


def has_ended(pid):
    return not os.path.exists(f"/proc/{pid}/fd/1")


class Weir:
    def __init__(self, binary, objects):
        self.binary, self.objects, self.generation = binary, objects, 0
        os.environ["WEIR_ADMIN"] = f"unix:{os.getcwd()}/admin.sock"
        os.environ.pop("WEIR_IO", None)
        self.configure()
        Path("weir.log").touch()
        self.pid = start(f"{binary} run -c weir.toml 2>>weir.log").pid
        wait_until(
            "weir serves",
            lambda: "error" in self.log() or succeeds(f"{binary} ctl status | grep -q serving"),
        )

    def configure(self):
        Path("weir.toml").write_text(f"""
            workers = {min((2, 1, 2)[self.generation % 3], len(os.sched_getaffinity(0)))}
            io = "{("auto", "epoll", "epoll", "auto", "auto")[self.generation % 5]}"
            admin.unix = "{os.getcwd()}/admin.sock"
            store.path = "store.db"
            shutdown.drain_timeout = "10m"
            user = "root"
            upgrade.carry_connections = true
            access_log.path = "access.log"
            access_log.template = "{{client_address}}:{{client_port}} {{bytes_received}} {{bytes_sent}} {{duration_ms}}"
            overload = {{ disable_keepalive_at = 99, close_idle_at = 99, reject_at = 100 }}
            certificate = [{{ cert_file = "site.pem", key_file = "site.key" }}]
            {self.objects}""")

    def log(self):
        return Path("weir.log").read_text()

    def upgrade(self):
        """Returns the id of the old process."""
        old = self.pid
        self.generation += 1
        self.configure()
        os.kill(old, signal.SIGUSR2)
        wait_until(
            "a new process has taken over", lambda: self.log().count("took over") == self.generation
        )
        self.pid = int(re.findall(r"took over.* new_pid=(\d+)", self.log())[-1])
        assert self.pid != old
        return old


class Peer:
    """One end of a connection, which never blocks."""

    def __init__(self, poller, connection):
        self.poller, self.socket, self.unsent = poller, connection, bytearray()
        self.is_reading, self.mask, self.end = True, select.EPOLLIN, None
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        poller.add(self)

    def serve(self):
        try:
            try:
                while self.unsent:
                    del self.unsent[: self.socket.send(self.unsent[:65536])]
            except WOULD_BLOCK:
                pass
            while self.wants_input():
                data = self.socket.recv(65536)
                if not data:
                    return self.close("end of file")
                self.received(data)
        except WOULD_BLOCK:
            pass
        except OSError as error:
            return self.close(repr(error))
        mask = select.EPOLLIN * self.wants_input() | select.EPOLLOUT * bool(self.unsent)
        if mask != self.mask:
            self.mask = mask
            self.poller.epoll.modify(self.socket, mask)

    def wants_input(self):
        return self.is_reading

    def close(self, end):
        self.end = end
        del self.poller.peers[self.socket.fileno()]
        self.socket.close()


class Poller:
    def __init__(self):
        self.epoll, self.peers = select.epoll(), {}

    def add(self, peer):
        self.peers[peer.socket.fileno()] = peer
        self.epoll.register(peer.socket, select.EPOLLIN)

    def step(self, timeout):
        for number, _ in self.epoll.poll(timeout):
            if peer := self.peers.get(number):
                peer.serve()


class Echo(Peer):
    """Returns all bytes. Of a WebSocket, it removes the masks, which are zero."""

    def __init__(self, poller, connection):
        super().__init__(poller, connection)
        self.pending, self.payload_left, self.has_frames = b"", 0, None

    def wants_input(self):
        return len(self.unsent) < 65536

    def received(self, data):
        data = self.pending + data
        if self.has_frames is None:
            if data.startswith(b"G") and b"\r\n\r\n" not in data:
                self.pending = data
                return
            self.has_frames = data.startswith(b"G")
            if self.has_frames:
                data = data.partition(b"\r\n\r\n")[2]
                self.unsent += SWITCH
        while self.has_frames and data and (self.payload_left or len(data) >= 14):
            if not self.payload_left:
                self.payload_left = int.from_bytes(data[2:10])
                self.unsent += b"\x82\x7f" + data[2:10]
                data = data[14:]
            payload, data = data[: self.payload_left], data[self.payload_left :]
            self.unsent += payload
            self.payload_left -= len(payload)
        if self.has_frames:
            self.pending = data
        else:
            self.unsent += data


class Acceptor:
    def __init__(self, poller, port, context):
        self.poller, self.context = poller, context
        self.socket = socket.create_server(("127.0.0.1", port), backlog=4096)
        poller.add(self)

    def serve(self):
        connection = self.socket.accept()[0]
        if self.context:
            connection = self.context.wrap_socket(
                connection, server_side=True, do_handshake_on_connect=False
            )
        Echo(self.poller, connection)


def start_backends():
    poller = Poller()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("site.pem", "site.key")
    Acceptor(poller, BACKEND, None)
    Acceptor(poller, SECURE_BACKEND, context)
    if os.fork() == 0:
        while True:
            poller.step(1)


class Client(Peer):
    """Its number decides about TLS to weir, TLS to the backend, and WebSocket."""

    def __init__(self, poller, number, context):
        source = (f"127.1.0.{1 + number % 8}", 0)
        connection = socket.create_connection(("127.0.0.1", 8000 + number % 8), PATIENCE, source)
        self.address = "{}:{}".format(*connection.getsockname())
        if number & 1:
            connection = context.wrap_socket(connection, server_hostname="localhost")
        super().__init__(poller, connection)
        self.number, self.has_frames = number, number & 4
        self.expected, self.times = bytearray(), deque()
        self.messages = self.bytes_sent = self.bytes_received = self.wait_max = 0
        self.is_switching = self.has_frames
        self.unsent += REQUEST if self.has_frames else b""
        self.bytes_sent = len(self.unsent)
        self.serve()

    def send(self, padding=0):
        self.messages += 1
        payload = b"%d:%d;" % (self.number, self.messages) + BULK[:padding]
        length = len(payload).to_bytes(8)
        message = b"\x82\xff" + length + bytes(4) + payload if self.has_frames else payload
        self.expected += b"\x82\x7f" + length + payload if self.has_frames else payload
        self.unsent += message
        self.bytes_sent += len(message)
        if not padding:
            self.times.append((self.bytes_received + len(self.expected), time.monotonic()))
        self.serve()

    def received(self, data):
        self.bytes_received += len(data)
        if self.is_switching:
            assert data.startswith(b"HTTP/1.1 101") and data.endswith(b"\r\n\r\n"), data
            self.is_switching = False
            return
        assert self.expected[: len(data)] == data, (
            f"client {self.number} got other bytes: {data[:80]}"
        )
        del self.expected[: len(data)]
        while self.times and self.times[0][0] <= self.bytes_received:
            self.wait_max = max(self.wait_max, time.monotonic() - self.times.popleft()[1])


def crowd_objects():
    text = ""
    for number in range(8):
        group = "secure" if number & 2 else "plain"
        text += f'[[listener]]\nname = "l{number}"\naddress = "127.0.0.1:{8000 + number}"\n'
        text += 'tls.handshake_timeout = "1m"\n' if number & 1 else ""
        text += (
            f'[[site]]\nname = "s{number}"\nlisteners = ["l{number}"]\n'
            if number & 4
            else 'protocol = "tcp"\n'
        )
        text += f'group = "{group}"\n'
    for name, port in ("plain", BACKEND), ("secure", SECURE_BACKEND):
        text += (
            f'[[group]]\nname = "{name}"\nbackends = ["127.0.0.1:{port}"]\nrequests_max = 100000\n'
        )
        text += 'timeouts = { connect = "1m", response = "2m" }\n'
    return text + 'tls = { ca_file = "ca.pem", server_name = "localhost" }\n'


class Crowd:
    def __init__(self, arguments):
        self.poller, self.clients = Poller(), []
        context = ssl.create_default_context(cafile="ca.pem")
        for number in range(arguments.connections):
            self.clients.append(Client(self.poller, number, context))
            if number % 64 == 63:
                self.settle(self.clients[-64:])
        self.settle(self.clients)
        # The last ones are silent until the end.
        for client in self.clients[:-8]:
            client.send()
        self.settle(self.clients)
        self.bulk = self.clients[:8]
        self.stalled = self.clients[8 : 8 + arguments.stalled]
        self.talking = self.clients[8 + arguments.stalled : -8]
        for client in self.stalled:
            client.is_reading = False
        for client in self.clients:
            client.wait_max = 0

    def settle(self, clients):
        """Waits until all that was sent has come back."""
        deadline = time.monotonic() + PATIENCE
        for client in clients:
            while (client.is_switching or client.expected) and not client.end:
                assert time.monotonic() < deadline, (
                    f"client {client.number} lacks {len(client.expected)} bytes"
                )
                self.poller.step(0.1)

    def talk_during(self, work):
        """Sends messages while `work` runs in another thread."""
        results = []
        thread = threading.Thread(target=lambda: results.append(work()), daemon=True)
        thread.start()
        last, turn = time.monotonic(), 0
        while thread.is_alive():
            self.poller.step(0.002)
            due = int((time.monotonic() - last) * MESSAGES_PER_SECOND)
            last += due / MESSAGES_PER_SECOND
            for turn in range(turn + 1, turn + 1 + min(due, 50)):
                senders = [(self.talking[turn % len(self.talking)], 0)]
                if turn % 25 == 0:
                    senders += [
                        (client, len(BULK))
                        for client in [random.choice(self.bulk)]
                        if not client.expected
                    ]
                    senders += [(client, len(BULK)) for client in self.stalled if not client.unsent]
                for client, padding in senders:
                    if not client.end:
                        client.send(padding)
        assert results, "see above"

    def finish(self):
        for client in self.stalled:
            client.is_reading = True
            if not client.end:
                client.serve()
        for client in self.clients:
            if not client.end:
                client.send()
        self.settle(self.clients)


def upgrade_repeatedly(weir, arguments):
    for _ in range(arguments.upgrades):
        began = time.monotonic()
        old = weir.upgrade()
        if arguments.stalled:
            wait_until(
                "the others have moved", lambda: descriptors(old) < 100 + 6 * arguments.stalled, 0.2
            )
            status = f"{weir.binary} ctl status | grep -q 'staying (peer does not read)'"
            wait_until(
                "the status shows what stays", lambda: succeeds(status) or has_ended(old), 0.5
            )
        else:
            wait_until("the old process has ended", lambda: has_ended(old))
        took = time.monotonic() - began
        print(f"upgrade {weir.generation}: {took:.1f} s", flush=True)
        assert arguments.stalled or arguments.untimed or took <= 10
    return True


def kill_while_carrying(weir, victim):
    old = weir.upgrade()
    enough = random.randint(100, 300)
    wait_until("connections move", lambda: descriptors(weir.pid) > enough, 0.001)
    os.kill(old if victim == "old" else weir.pid, signal.SIGKILL)
    time.sleep(1)
    return True


def with_crowd(arguments):
    start_backends()
    weir = Weir(arguments.weir, crowd_objects())
    crowd = Crowd(arguments)
    if arguments.kill:
        crowd.talk_during(lambda: kill_while_carrying(weir, arguments.kill))
    else:
        crowd.talk_during(lambda: upgrade_repeatedly(weir, arguments))
    wait_max = max(client.wait_max for client in crowd.talking)
    crowd.finish()
    ends = [(client.number, client.end) for client in crowd.clients if client.end]
    messages = sum(client.messages for client in crowd.clients)
    print(
        f"{messages} messages, the longest wait {wait_max * 1000:.0f} ms, {len(ends)} connections lost"
    )
    if arguments.kill:
        # A second writer would have shown as other bytes, or as a record that cannot be decrypted.
        assert not [end for _, end in ends if "MAC" in end or "DECRYPT" in end], ends
        return
    assert not ends, ends[:20]
    assert arguments.untimed or wait_max <= 0.2
    check_log(crowd.clients, arguments.upgrades)


def check_log(clients, upgrades):
    lines = lambda: Path("access.log").read_text().splitlines()  # noqa: E731
    assert not lines(), lines()[:5]
    for first in range(0, len(clients), 1000):
        for client in clients[first : first + 1000]:
            client.close("done")
        wait_until("all are logged", lambda: len(lines()) >= min(first + 1000, len(clients)))
    logged = {words[0]: words[1:] for words in map(str.split, lines())}
    assert len(logged) == len(lines()) == len(clients)
    for client in clients:
        received, sent, millis = map(float, logged[client.address])
        assert (received, sent) == (client.bytes_sent, client.bytes_received), (
            client.number,
            received,
            sent,
        )
        assert millis > 5000 * upgrades, millis


def interact(command):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return start(command, bufsize=1, **pipes)


def say(program, line, reply):
    if line is not None:
        program.stdin.write(f"{line}\n")
    for output in program.stdout:
        if reply in output:
            return output
    raise AssertionError(f"{program.args} has ended before it said {reply}")


def with_programs(arguments):
    signal.alarm(2 * PATIENCE)
    start_backends()
    run("chown -R postgres .")
    as_postgres = f"setpriv --reuid postgres --regid postgres --clear-groups {max(glob.glob('/usr/lib/postgresql/*/bin'))}"
    run(f"{as_postgres}/initdb --no-sync -A trust data")
    start(f"{as_postgres}/postgres -D data -p 5441 -k '' -c fsync=off -c log_min_messages=panic")
    Path("broker.conf").write_text("listener 1891\nallow_anonymous true\nlog_dest none\n")
    start("mosquitto -c broker.conf")
    wait_until("PostgreSQL serves", lambda: succeeds("pg_isready -h 127.0.0.1 -p 5441"))
    wait_until("the broker serves", lambda: succeeds("mosquitto_pub -p 1891 -t news -r -m before"))
    weir = Weir(
        arguments.weir,
        f"""
        listener = [
          {{ name = "db", address = "127.0.0.1:5432", protocol = "postgresql", tls = {{}}, shard = "databases" }},
          {{ name = "mqtt", address = "127.0.0.1:8883", protocol = "mqtt", tls = {{}}, group = "broker" }},
          {{ name = "echo", address = "127.0.0.1:8443", protocol = "tcp", group = "echo", tls.client_auth.ca_file = "ca.pem" }},
        ]
        shard = [{{ name = "databases", key.postgresql = "database", stateful = true, default = "db", map = [{{ key = "x", group = "other" }}] }}]
        group = [
          {{ name = "db", backends = ["127.0.0.1:5441"] }},
          {{ name = "other", backends = ["127.0.0.1:5442"] }},
          {{ name = "broker", backends = ["127.0.0.1:1891"] }},
          {{ name = "echo", backends = ["127.0.0.1:{BACKEND}"] }},
        ]""",
    )
    psql = interact("psql -XAt -v ON_ERROR_STOP=0 'host=127.0.0.1 user=postgres sslmode=require'")
    transaction = say(psql, "BEGIN; SELECT 'id ' || txid_current();", "id ")
    subscriber = interact("mosquitto_sub -d -k 600 -h localhost -p 8883 --cafile ca.pem -t news")
    say(subscriber, None, "before")
    s_client = "openssl s_client -connect 127.0.0.1:8443 -cert site.pem -key site.key"
    updating, behind = interact(s_client), interact(f"{s_client} -tls1_2")
    say(behind, "ping", "ping")

    def update_key():
        say(updating, "K", "KEYUPDATE")
        say(updating, "ping", "ping")

    update_key()
    old = weir.upgrade()
    status = f"{weir.binary} ctl status | grep -qF '3 carried, 1 staying (TLS 1.2)'"
    wait_until("three have moved", lambda: update_key() or succeeds(status), 0.1)
    say(behind, "ping", "ping")
    behind.kill()
    wait_until("the old process has ended", lambda: has_ended(old))
    update_key()
    run("mosquitto_pub -p 1891 -t news -m after")
    lines = [say(subscriber, None, "") for _ in range(2)]
    assert "PUBLISH" in lines[0] and lines[1] == "after\n", lines
    assert say(psql, "SELECT 'id ' || txid_current();", "id ") == transaction
    assert run(f"{weir.binary} ctl request list --phase tunnel | grep -c 127.0.0.1") == "3"
    # The new process knows the key of the session, and ends it for a move.
    run(f"{weir.binary} ctl shard move databases postgres other --run true")
    say(psql, "SELECT 1;", "connection")


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("weir", type=os.path.abspath)
    parser.add_argument("--connections", type=int, default=9000)
    parser.add_argument("--upgrades", type=int, default=10)
    parser.add_argument(
        "--stalled", type=int, default=0, help="so many clients read nothing until the end"
    )
    parser.add_argument(
        "--kill", choices=["old", "new"], help="kill this process while connections move"
    )
    parser.add_argument(
        "--programs", action="store_true", help="use real clients and servers instead"
    )
    parser.add_argument(
        "--untimed",
        action="store_true",
        help="permit waits over 200 ms, and old processes over 10 s",
    )
    arguments = parser.parse_args()
    assert os.getpid() == 1, (
        "it needs namespaces of its own, whose end stops all processes: see --help"
    )
    run("ip link set lo up")
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    signal.signal(signal.SIGALRM, lambda *_: sys.exit("out of time"))
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        os.chdir(folder)
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        run(f"{request} -keyout ca.key -out ca.pem -subj /CN=ca")
        issue = f"{request} -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE"
        run(
            f"{issue} -keyout site.key -out site.pem -subj /CN=site -addext subjectAltName=DNS:localhost"
        )
        try:
            (with_programs if arguments.programs else with_crowd)(arguments)
        finally:
            print(run("grep -E 'old process:|WARN|ERROR|error|panicked' weir.log | tail -40"))
    print("passed")


main()
