"""The CPU that a proxy spends on a DNS query over UDP. HAProxy has no UDP, so it takes no part."""

import re
import subprocess

from .contestants import BACKEND_PORT, FIRST_PORT
from .cpu import read_cpu
from .host import LOAD_CORE, PROXY_CORE, BenchError, find_tool
from .report import Row
from .rounds import in_turns, noting

RATE = 10_000
SERVERS = [f"127.0.0.{host}" for host in (1, 2, 3)]
# Beside the ports of the backend for HTTP.
DNS_PORT = BACKEND_PORT + 52


def start_backend(stage):
    folder = stage.folder("unbound")
    config = folder / "unbound.conf"
    lines = [f"interface: {server}" for server in SERVERS]
    lines += [f"port: {DNS_PORT}", 'username: ""', 'chroot: ""', 'pidfile: ""', "use-syslog: no"]
    lines += ['module-config: "iterator"', 'local-data: "www.example.org A 192.0.2.1"']
    config.write_text("server:\n" + "".join(f"  {line}\n" for line in lines))
    command = [find_tool("unbound", "as the backend for DNS"), "-d", "-c", config]
    return stage.start_listening(command, LOAD_CORE, folder / "out", DNS_PORT)


def configure(contestant, folder, port):
    """Writes a configuration with listeners for UDP and TCP, and returns its path."""
    backends = [f"{server}:{DNS_PORT}" for server in SERVERS]
    if contestant.tool == "weir":
        text = f'workers = [{PROXY_CORE}]\n[[group]]\nname = "dns"\nbackends = {backends}\n'
        for protocol, keys in ("udp", "responses = 1\n"), ("tcp", ""):
            text += f'[[listener]]\nname = "{protocol}"\nprotocol = "{protocol}"\n'
            text += f'address = "127.0.0.1:{port}"\ngroup = "dns"\n{keys}'
        return contestant.write(text, folder)
    module = contestant.stream_module
    config = folder / "nginx.conf"
    config.write_text(
        f"load_module {module};\n" * module.exists()
        + f"daemon off; pid {folder}/pid; events {{ worker_connections 1000; }}\n"
        + f"stream {{ upstream dns {{ {' '.join(f'server {at};' for at in backends)} }}\n"
        + f"server {{ listen 127.0.0.1:{port} udp reuseport; proxy_pass dns;\n"
        + "proxy_requests 1; proxy_responses 1; proxy_timeout 1s; }\n"
        + f"server {{ listen 127.0.0.1:{port}; proxy_pass dns; }} }}\n"
    )
    return config


def run_turn(bench, process, port, seconds):
    """Returns the microseconds of CPU for each query."""
    queries = bench.stage.workdir / "queries"
    queries.write_text("www.example.org A\n")
    command = [find_tool("dnsperf", "as the client of DNS"), "-s", "127.0.0.1", "-p", port]
    command += ["-d", queries, "-c", 16, "-Q", RATE, "-l", seconds]
    before = read_cpu(process.pid)
    output = subprocess.check_output(list(map(str, command)), text=True)
    spent = read_cpu(process.pid).since(before).total_us()
    completed, lost = (
        int(re.search(rf"Queries {word}: +(\d+)", output)[1]) for word in ("completed", "lost")
    )
    if lost or not completed:
        raise BenchError(f"{lost} queries were lost, and {completed} completed")
    return spent / completed


def compare(bench, contestants, rounds):
    row = Row(f"DNS, {RATE:,} queries a second", "µs of CPU per query")
    stage = bench.stage
    backend = start_backend(stage)
    proxies = []
    for port, contestant in enumerate(contestants, FIRST_PORT):
        if contestant.tool == "haproxy":
            continue
        with noting(row.faults, contestant.name):
            folder = stage.folder(f"dns-{port}")
            command = contestant.command(configure(contestant, folder, port))
            process = stage.start_listening(command, PROXY_CORE, folder / "out", port)
            proxies.append((contestant.name, process, port))
    for name, process, port in in_turns(proxies, rounds):
        with noting(row.faults, name):
            # The first queries after a pause open sockets, so they do not count.
            run_turn(bench, process, port, bench.warmup)
            row.add(name, run_turn(bench, process, port, 2 * bench.seconds))
    for process in [backend, *(process for _, process, _ in proxies)]:
        stage.stop(process)
    return [row]
