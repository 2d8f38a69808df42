"""Runs real servers and clients of one protocol through weir: real_programs.py WEIR CASE.

It needs root, and namespaces of its own for the network and for processes, whose end stops the servers.
"""

import glob
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

WEIR, CASE = sys.argv[1:]
PATIENCE = 120


def run(command, check=True):
    result = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=PATIENCE)
    output = (result.stdout + result.stderr).strip()
    assert not check or result.returncode == 0, f"{command}: {output}"
    return output


def start(command, **options):
    return subprocess.Popen(f"exec {command}", shell=True, text=True, **options)


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, "gave up"
        time.sleep(0.05)


def is_open(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def make_certificates():
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    run(f"{request} -keyout ca.key -out ca.pem -subj /CN=ca")
    issue = f"{request} -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE"
    run(f"{issue} -keyout site.key -out site.pem -subj /CN=site -addext subjectAltName=DNS:localhost,DNS:*.db.test")
    run(f"{issue} -keyout device.key -out device.pem -subj /O=acme/CN=sensor-7")


def start_weir(text):
    certificate = '[[certificate]]\ncert_file = "site.pem"\nkey_file = "site.key"'
    admin = f'[admin]\nunix = "{os.getcwd()}/admin.sock"'
    # With a random seed, twelve devices would miss one of three brokers in 2 % of the runs.
    Path("weir.toml").write_text(f'workers = 2\nhash_seed = 1\n{admin}\n[store]\npath = "store.db"\n{certificate}\n{text}')
    os.environ["WEIR_ADMIN"] = f"unix:{os.getcwd()}/admin.sock"
    node = start(f"{WEIR} run -c weir.toml")
    wait_until(lambda: node.poll() is not None or "no problems found" in run(f"{WEIR} ctl status", check=False))
    assert node.poll() is None


def listener(port, protocol, keys):
    return f'[[listener]]\nname = "l{port}"\naddress = "127.0.0.1:{port}"\nprotocol = "{protocol}"\n{keys}\n'


def group(name, ports, keys=""):
    return f'[[group]]\nname = "{name}"\nbackends = {[f"127.0.0.1:{port}" for port in ports]}\n{keys}\n'


def mqtt():
    for port in 1891, 1892, 1893:
        Path(f"{port}.conf").write_text(f"listener {port}\nallow_anonymous true\nlog_dest none\n")
        start(f"mosquitto -c {port}.conf")
        wait_until(lambda port=port: is_open(port))
    run("cat site.pem site.key > both.pem")
    Path("haproxy.cfg").write_text(
        "defaults\n timeout client 1m\n timeout server 1m\n timeout connect 1m\n"
        "frontend f\n mode http\n bind 127.0.0.1:9001 accept-proxy ssl crt both.pem\n"
        ' http-request return status 200 content-type text/plain lf-string "%[src] %[fc_pp_authority]"\n'
    )
    start("haproxy -db -f haproxy.cfg")
    wait_until(lambda: is_open(9001))
    behind_tls = 'proxy_protocol = "v2-tls"\ntls = { ca_file = "ca.pem", server_name = "localhost" }'
    start_weir(
        listener(1883, "mqtt", 'group = "brokers"')
        + listener(8883, "mqtt", 'group = "brokers"\ntls = {}')
        + listener(9002, "tcp", 'group = "haproxy"\ntls = {}')
        + listener(9003, "http", "tls = {}")
        + '[[site]]\ngroup = "haproxy"\n'
        + group("brokers", [1891, 1892, 1893], 'policy = "rendezvous"\nhash_on = { mqtt = "client_id" }')
        + group("haproxy", [9001], behind_tls)
    )
    devices = [f"-c -q 1 -t news -i device-{number} -V {('31', '311', '5')[number % 3]}" for number in range(12)]
    for device in devices:
        run(f"mosquitto_sub {device} -p 1883 -E")
    for port in 1891, 1892, 1893:
        run(f"mosquitto_pub -q 1 -t news -m {port} -p {port}")
    # Only the broker that has the session of a device has kept a message for it.
    brokers = {run(f"mosquitto_sub {device} -h localhost -p 8883 --cafile ca.pem -C 1") for device in devices}
    assert brokers == {"1891", "1892", "1893"}, brokers
    for port in 9002, 9003:
        seen = run(f"curl -sS --http1.1 --interface 127.0.0.7 --cacert ca.pem https://localhost:{port}/")
        assert seen == "127.0.0.7 localhost", seen


def postgresql():
    programs = max(glob.glob("/usr/lib/postgresql/*/bin"))
    run("chown -R postgres . && chmod 600 site.key")
    as_postgres = f"setpriv --reuid postgres --regid postgres --clear-groups {programs}"
    run(f"{as_postgres}/initdb --no-sync -A trust a && cp -a a b")
    tls = "-c ssl=on -c ssl_cert_file=../site.pem -c ssl_key_file=../site.key"
    for name, port in ("a", 5441), ("b", 5442):
        start(f"{as_postgres}/postgres -D {name} -p {port} -k '' -c fsync=off -c log_min_messages=panic {tls}")
    for port in 5441, 5442:
        wait_until(lambda port=port: "accepting" in run(f"pg_isready -h 127.0.0.1 -p {port}", check=False))
        run(psql(port, "CREATE DATABASE shop"))
    start_weir(
        listener(5432, "postgresql", 'shard = "databases"')
        + listener(5433, "postgresql", 'shard = "databases"\ntls = {}')
        + listener(5434, "postgresql", 'shard = "names"')
        + listener(5435, "postgresql", 'group = "both"')
        + '[[shard]]\nname = "databases"\nkey = { postgresql = "database" }\nstateful = true\n'
        + 'map = [{ key = "postgres", group = "a" }, { key = "shop", group = "b" }]\n'
        + '[[shard]]\nname = "names"\nkey = { sni = true }\nmap = [{ key = "b.db.test", group = "b" }]\n'
        + group("a", [5441])
        + group("b", [5442])
        + group("both", [5441, 5442], 'policy = "least_connections"')
    )
    for port, modes in (
        (5432, "disable allow prefer"),
        (5433, "allow prefer require verify-full"),
        (5434, "prefer require verify-full"),
    ):
        for mode in modes.split():
            reached = run(psql(port, "SHOW port", f"dbname=shop sslmode={mode}"))
            assert reached == "5442", (port, mode, reached)
    assert run(psql(5433, "SHOW port")) == "5441"
    assert "must use TLS" in run(psql(5433, "", "sslmode=disable"), check=False)
    assert "no server has this database" in run(psql(5432, "", "dbname=other"), check=False)
    for port in 5432, 5433, 5434, 5435:
        cancel_a_query(port)
    move_a_database(int(os.environ.get("MOVES", "3")))


def target(port, options=""):
    return f"'host=b.db.test hostaddr=127.0.0.1 port={port} user=postgres sslrootcert=ca.pem {options}'"


def psql(port, query, options=""):
    return f'psql -XAtq {target(port, options)} -c "{query}"'


def cancel_a_query(port):
    client = start(psql(port, "SELECT pg_sleep(600)"), stderr=subprocess.PIPE)
    sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    wait_until(lambda: "1" in (run(psql(5441, sleepers)), run(psql(5442, sleepers))))
    client.send_signal(2)
    assert "canceling statement" in client.communicate(timeout=PATIENCE)[1]


def move_a_database(moves):
    """Every row whose commit was confirmed must be at the last owner, once."""
    run(psql(5432, "CREATE TABLE rows (number int)", "dbname=shop"))
    insert = psql(5432, "INSERT INTO rows VALUES ($number)", "dbname=shop")
    writer = start(
        "sh -c 'eval \"$LOOP\"'",
        env=os.environ
        | {"LOOP": f"while [ ! -e stop ]; do number=$((number + 1)); {insert} && echo $number; done >confirmed"},
    )
    servers = {"a": target(5441, "dbname=shop"), "b": target(5442, "dbname=shop")}
    old, new = "b", "a"
    for _ in range(moves):
        count = len(Path("confirmed").read_text()) if Path("confirmed").exists() else 0
        wait_until(lambda count=count: Path("confirmed").exists() and len(Path("confirmed").read_text()) > count)
        Path("copy").write_text(f"pg_dump --clean --if-exists {servers[old]} | psql -Xq {servers[new]}")
        run(f"{WEIR} ctl shard move databases shop {new} --run 'sh copy'")
        old, new = new, old
    Path("stop").touch()
    writer.wait(PATIENCE)
    rows = run(psql(5432, "SELECT number FROM rows", "dbname=shop")).split()
    confirmed = Path("confirmed").read_text().split()
    assert len(rows) == len(set(rows)) and set(confirmed) <= set(rows), (confirmed, rows)
    print(f"{len(confirmed)} rows after {moves} moves")


ECHO_SENDER = """
import socket
server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
server.bind(("::", 53))
while True:
    _, sender = server.recvfrom(9)
    server.sendto(sender[0].removeprefix("::ffff:").encode(), sender)
"""


def join_network(number):
    """Makes a namespace whose router is this one, and returns the command that enters it."""
    holder = start("unshare -n sleep infinity")
    wait_until(lambda: os.readlink(f"/proc/{holder.pid}/ns/net") != os.readlink("/proc/self/ns/net"))
    enter = f"nsenter -n -t {holder.pid}"
    run(f"ip link add v{number} type veth peer name v{number} netns {holder.pid}")
    for prefix, host in ("", 1), (enter, 2):
        run(f"{prefix} ip address add 10.0.{number}.{host}/24 dev v{number}")
        run(f"{prefix} ip address add fd00:{number}::{host}/64 dev v{number} nodad")
        run(f"{prefix} ip link set v{number} up")
    run(f"{enter} ip route add default via 10.0.{number}.1 && {enter} ip route add default via fd00:{number}::1")
    return enter


def as_service(deploy):
    """Returns a command that gives a program the capabilities of the systemd unit with its drop-in."""
    run(f"mkdir weir.service.d && cp {deploy}/client-source/client-source.conf weir.service.d")
    run(f"cp {deploy}/systemd/weir.service .")
    unit = run("SYSTEMD_LOG_LEVEL=debug systemd-analyze verify ./weir.service", check=False)
    ambient, bounding = (
        "-all" + unit.split(f"{key}:")[1].splitlines()[0].replace(" cap_", ",+")
        for key in ("AmbientCapabilities", "CapabilityBoundingSet")
    )
    capabilities = f"--inh-caps {ambient} --ambient-caps {ambient} --bounding-set {bounding}"
    return f"setpriv --reuid postgres --regid postgres --clear-groups --no-new-privs {capabilities}"


def client_source():
    client, server = join_network(1), join_network(2)
    programs = max(glob.glob("/usr/lib/postgresql/*/bin"))
    # The user must be able to start the program in an upgrade.
    run(f"cp {WEIR} weir && chown -R postgres .")
    as_postgres = f"setpriv --reuid postgres --regid postgres --clear-groups {programs}"
    run(f"{as_postgres}/initdb --no-sync -A trust a && echo 'host all all all trust' >> a/pg_hba.conf")
    start(f"{server} {as_postgres}/postgres -D a -h '*' -k '' -c fsync=off -c log_min_messages=panic")
    Path("echo.py").write_text(ECHO_SENDER)
    start(f"{server} python3 echo.py")
    wait_until(lambda: "accepting" in run("pg_isready -h 10.0.2.2", check=False))
    text = f'user = "postgres"\nworkers = 2\nadmin.unix = "{os.getcwd()}/admin.sock"\n'
    text += f'upgrade.socket = "{os.getcwd()}/upgrade.sock"\n'
    for name, port, backends in ("tcp", 5432, ["10.0.2.2"]), ("udp", 53, ["10.0.2.2", "[fd00:2::2]"]):
        text += f'[[listener]]\nname = "{name}"\nprotocol = "{name}"\ngroup = "{name}"\n'
        text += f'address = ["0.0.0.0:{port}", "[::]:{port}"]\nallow = ["10.0.0.0/8", "fd00::/8"]\n'
        text += f'[[group]]\nname = "{name}"\nbackends = {[f"{host}:{port}" for host in backends]}\n'
        text += 'source = "client"\ntimeouts.connect = "2s"\noutlier = false\n'
    Path("weir.toml").write_text(text)
    unprivileged = run("setpriv --bounding-set -net_raw ./weir run -c weir.toml", check=False)
    assert "needs CAP_NET_RAW" in unprivileged, unprivileged
    node = start(f"{os.getcwd()}/weir run -c weir.toml 2> log")
    wait_until(lambda: is_open(5432))

    def seen_by_postgresql(host):
        return run(f"{client} psql -h {host} -U postgres -Atc 'SELECT inet_client_addr()'", check=False)

    def wait_for_log(words):
        wait_until(lambda: words in Path("log").read_text())

    seen_by_postgresql("10.0.1.1")
    wait_for_log("checks use weir's own address")
    deploy = Path(__file__).parents[3] / "config/deploy"
    for _ in range(2):
        run(f"{deploy}/client-source/client-source-routes")
    seen_by_postgresql("fd00:1::1")
    wait_for_log("the same address family")

    def check_addresses():
        wait_until(lambda: seen_by_postgresql("10.0.1.1") == "10.0.1.2")
        for network in "10.0.1.", "fd00:1::":
            ask = f"exec 3<>/dev/udp/{network}1/53; echo >&3; timeout 1 dd bs=99 count=1 status=none <&3"
            wait_until(lambda ask=ask, own=f"{network}2": run(f"{client} bash -c '{ask}'", check=False) == own)

    check_addresses()
    statuses = [path.read_text() for path in Path(f"/proc/{node.pid}/task").glob("*/status")]
    permitted = {int(status.split("CapPrm:")[1].split()[0], 16) for status in statuses}
    assert permitted == {0, 1 << 13}, permitted
    run(f"kill -USR2 {node.pid}")
    assert node.wait(PATIENCE) == 0
    check_addresses()
    Path("log").write_text("")
    start(f"{as_service(deploy)} ./weir run -c weir.toml --takeover 2> log")
    wait_for_log("listener udp serves")
    check_addresses()


def closed_udp_port():
    """Another host reports a closed port only once a second, unlike the loopback interface."""
    join_network(1)
    start_weir(listener(514, "udp", 'responses = 0\ngroup = "g"') + '[[group]]\nname = "g"\nbackends = "10.0.1.2:514"')
    client = socket.socket(type=socket.SOCK_DGRAM)

    def are_most_reported():
        for _ in range(100):
            client.sendto(b"line", ("127.0.0.1", 514))
        return re.search(r"listener l514: (100|[5-9]\d)\.\d % .* failed", run(f"{WEIR} ctl status", check=False))

    wait_until(are_most_reported)


with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
    os.chdir(folder)
    make_certificates()
    {"mqtt": mqtt, "postgresql": postgresql, "client-source": client_source, "closed-udp-port": closed_udp_port}[CASE]()
    print("passed")
