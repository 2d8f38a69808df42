"""The compared proxies: how each is configured and started, and what it supports.

Peers get the settings an expert would choose, and only the features that weir has enabled as well.
Their configurations are the templates in benches/support/peers; weir's are benches/configs/*.toml,
used unchanged.
"""

import re
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from .host import REPOSITORY, first_line_of

BACKEND_PORT = 9001
# Port of the client that is also the backend.
CLIENT_PORT = 9002
PORTS = {
    "l7": 8101,
    "l4": 8102,
    "l7-log": 8103,
    "shard": 8104,
    "tls": 8105,
    "cost-traces": 8106,
    "cost-log": 8107,
}
# Distance between the ports of proxies that run at the same time.
PORT_STEP = 10
ADMIN_PORT = 9901
# Offset of a proxy's metrics port from its port, because several run at the same time.
ADMIN_ABOVE = 1800
TEMPLATES = REPOSITORY / "benches/support/peers"
WEIR_CONFIGS = REPOSITORY / "benches/configs"
NGINX_STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")


@dataclass(frozen=True)
class Launch:
    argv: list
    output: Path
    access_log: Path
    environment: dict = field(default_factory=dict)


def fill_template(name, workdir, **values):
    """Writes a configuration to the work directory; an unknown @name@ is an error."""
    values["workdir"] = workdir
    text = re.sub(r"@(\w+)@", lambda found: str(values[found[1]]), (TEMPLATES / name).read_text())
    target = workdir / name
    target.write_text(text)
    return target


def certificate_in(workdir):
    """Makes a certificate for this run, with its key in the same file."""
    path = workdir / "certificate.pem"
    if not path.exists():
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
        command += ["-nodes", "-subj", "/CN=127.0.0.1", "-keyout", "-", "-out", "-"]
        path.write_bytes(subprocess.run(command, capture_output=True, check=True).stdout)
    return path


def peer_values(workdir, port, backend_port):
    return {
        "certificate": certificate_in(workdir),
        "port": port,
        "admin_port": port + ADMIN_ABOVE,
        "backend_port": backend_port,
        "log_path": workdir / "access.log",
    }


class Contestant:
    """Defaults that apply to most proxies."""

    def logs(self, kind):
        """Whether each request must have a line in its access log."""
        return kind == "l7-log"

    def scraped_at(self, _kind):
        """The port of the metrics to scrape during the run, if any."""
        return None


@dataclass(frozen=True)
class Weir(Contestant):
    name: str
    binary: str
    environment: dict = field(default_factory=dict)
    family = "weir"
    is_judged = True

    def takes(self, scenario):
        return is_plain(scenario) or scenario.kind == "tls"

    def version(self):
        return first_line_of([self.binary, "--version"])

    def launch(self, kind, workdir, port, backend_port=BACKEND_PORT):
        log = workdir / "access.log"
        text = (WEIR_CONFIGS / f"{kind}.toml").read_text()
        text = text.replace("/tmp/weir-access.log", str(log))
        if kind == "tls":
            text = text.replace("/tmp/weir-bench.pem", str(certificate_in(workdir)))
        text = text.replace(f":{ADMIN_PORT}", f":{port + ADMIN_ABOVE}")
        text = text.replace(f":{BACKEND_PORT}", f":{backend_port}")
        return self.launch_with(text.replace(f":{PORTS[kind]}", f":{port}"), kind, workdir)

    def launch_with(self, text, kind, workdir):
        config = workdir / f"{kind}.toml"
        config.write_text(text)
        argv = [self.binary, "run", "-c", config]
        return Launch(
            argv, workdir / "proxy.out", workdir / "access.log", self.environment
        )


@dataclass(frozen=True)
class ShardedWeir(Weir):
    """weir with a map of this many keys, each of which selects its own group and backend.

    Every backend is the same nginx, so that only the size of the table differs.
    """

    tenants: int = 3

    def takes(self, scenario):
        return scenario.kind == "shard"

    def launch(self, kind, workdir, port):
        head = f"""workers = [0]

[[listener]]
name = "bench"
address = "127.0.0.1:{port}"
protocol = "http"
forwarded = "none"
request_id = false
[[site]]
shard = "by-tenant"
"""
        keys = ",\n".join(f'{{ key = "t{i}", group = "g{i}" }}' for i in range(self.tenants))
        rule = f"""
[[shard]]
name = "by-tenant"
key = {{ header = "x-tenant" }}
map = [
{keys}
]
"""
        groups = "".join(
            f'''
[[group]]
name = "g{i}"

[[group.backend]]
id = "b{i}"
address = "127.0.0.1:{BACKEND_PORT}"
'''
            for i in range(self.tenants)
        )
        return self.launch_with(head + rule + groups, kind, workdir)


LOG = """
[access_log]
path = "@workdir@/access.log"
format = "json"
"""
# The features each cost scenario enables. The only backend is also the trace collector.
SEEING = {
    "cost-traces": f"""
[admin]
address = "127.0.0.1:{ADMIN_PORT}"

[tracing]
otlp = "http://127.0.0.1:{BACKEND_PORT}/v1/traces"
sample = 100
""",
    "cost-log": LOG,
}


@dataclass(frozen=True)
class CostedWeir(Weir):
    """weir with benches/configs/l7.toml, with or without the measured feature."""

    sees: bool = False
    is_judged: bool = True

    def takes(self, scenario):
        named = [target.peer for target in scenario.targets]
        return scenario.kind in SEEING and (self.is_judged or self.name in named)

    def logs(self, kind):
        return self.sees and "access_log" in SEEING[kind]

    def scraped_at(self, kind):
        return ADMIN_PORT if self.sees and "[admin]" in SEEING[kind] else None

    def launch(self, kind, workdir, port):
        text = (WEIR_CONFIGS / "l7.toml").read_text().replace(f":{PORTS['l7']}", f":{port}")
        if self.sees:
            text += SEEING[kind].replace("@workdir@", str(workdir))
        return self.launch_with(text, kind, workdir)


def is_plain(scenario):
    """Whether every proxy can take part."""
    return scenario.kind in ("l4", "l7", "l7-log")


@dataclass(frozen=True)
class Haproxy(Contestant):
    """`splice` sets splice-response: splice-auto decided against splicing on this machine, even for
    100 MB.
    """

    name: str
    binary: str
    descriptors: int
    splice: bool = False
    pipe_bytes: int | None = None
    family = "haproxy"

    def takes(self, scenario):
        if self.splice:
            return is_plain(scenario) and scenario.large_bodies
        return is_plain(scenario) or scenario.kind == "tls"

    def version(self):
        return first_line_of([self.binary, "-v"])

    def launch(self, kind, workdir, port, backend_port=BACKEND_PORT):
        config = fill_template(
            f"haproxy-{kind}.cfg",
            workdir,
            # An idle HTTP connection has no upstream connection.
            connections_max=(self.descriptors - 400) * 2 // (3 if kind in ("l7", "tls") else 4),
            splice="option splice-response" if self.splice else "",
            pipe_size=f"tune.pipesize {self.pipe_bytes}" if self.pipe_bytes else "",
            **peer_values(workdir, port, backend_port),
        )
        log = workdir / "access.log"  # HAProxy logs to its stdout
        return Launch([self.binary, "-db", "-f", config], log, log)


@dataclass(frozen=True)
class Nginx(Contestant):
    name: str
    binary: str
    descriptors: int
    stream_module: Path
    log_buffered: bool = False
    family = "nginx"

    def takes(self, scenario):
        if self.log_buffered:
            return scenario.kind == "l7-log"
        return scenario.kind in ("l7", "l7-log", "tls") or (
            scenario.kind == "l4" and self.stream_module.exists()
        )

    def version(self):
        return first_line_of([self.binary, "-v"])

    def launch(self, kind, workdir, port, backend_port=BACKEND_PORT):
        config = fill_template(
            f"nginx-{kind}.conf",
            workdir,
            descriptors=self.descriptors,
            load_stream_module=f"load_module {self.stream_module};",
            log_buffer=" buffer=64k flush=1s" if self.log_buffered else "",
            **peer_values(workdir, port, backend_port),
        )
        argv = [self.binary, "-p", workdir, "-e", "stderr", "-c", config]
        return Launch(argv, workdir / "proxy.out", workdir / "access.log")


@dataclass(frozen=True)
class Envoy(Contestant):
    name: str
    binary: str
    family = "envoy"

    def takes(self, scenario):
        return is_plain(scenario)

    def version(self):
        return first_line_of([self.binary, "--version"])

    def launch(self, kind, workdir, port, backend_port=BACKEND_PORT):
        values = peer_values(workdir, port, backend_port)
        config = fill_template(f"envoy-{kind}.yaml", workdir, **values)
        argv = [
            self.binary,
            "-c",
            config,
            "--concurrency",
            "1",
            "--disable-hot-restart",
            "--log-level",
            "off",
        ]
        return Launch(argv, workdir / "proxy.out", workdir / "access.log")


@dataclass(frozen=True)
class Other(Contestant):
    """Any proxy behind a script: `SCRIPT KIND PORT BACKEND` must exec it in the foreground on
    127.0.0.1:PORT.
    """

    name: str
    script: str

    @property
    def family(self):
        return self.name

    def takes(self, scenario):
        return scenario.kind in ("l4", "l7")

    def version(self):
        return self.script

    def launch(self, kind, workdir, port, backend_port=BACKEND_PORT):
        argv = [self.script, kind, str(port), f"127.0.0.1:{backend_port}"]
        return Launch(argv, workdir / "proxy.out", workdir / "access.log")
