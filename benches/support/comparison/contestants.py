"""The compared proxies, and how each is configured for the scenarios that measure CPU and memory.

weir has its default settings (benches/configs). The peers do the same work, with the settings that
an operator would choose for it (benches/support/peers).
"""

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

from . import host
from .host import REPOSITORY, BenchError, find_tool, first_line_of

BACKEND_PORT = 9001
# Proxies that run at the same time have consecutive ports.
FIRST_PORT = 8101
TEMPLATES = REPOSITORY / "benches/support/peers"
WEIR_CONFIGS = REPOSITORY / "benches/configs"
NGINX_STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")


@dataclass(frozen=True)
class Launch:
    argv: list
    output: Path
    access_log: Path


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
        command = [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
        ]
        command += ["-nodes", "-subj", "/CN=127.0.0.1", "-keyout", "-", "-out", "-"]
        path.write_bytes(subprocess.run(command, capture_output=True, check=True).stdout)
        path.chmod(0o600)
    return path


def tls_library(command):
    """Names the library of a peer, which decides most of the cost of a handshake."""
    output = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ).stdout
    found = re.findall(r"(?:OpenSSL|AWS-LC|LibreSSL|wolfSSL) \d[\w.]*|BoringSSL", output)
    return f" with {found[-1]}" if found else ""


def template_of(scenario):
    return "l4" if scenario.kind == "l4" else "l7"


@dataclass(frozen=True)
class Weir:
    name: str
    binary: str
    tool = "weir"

    def version(self):
        return first_line_of([self.binary, "--version"])

    def variants(self, _scenario):
        return [self]

    def command(self, config):
        return [self.binary, "run", "-c", config]

    def launch(self, scenario, workdir, port):
        log = workdir / "access.log"
        text = (WEIR_CONFIGS / f"{template_of(scenario)}.toml").read_text()
        text = text.replace(f":{FIRST_PORT}", f":{port}")
        if scenario.kind == "quic":
            text += "http3 = {}\n"
        if scenario.is_encrypted:
            text += f'tls = {{}}\n[[certificate]]\ncert_file = "{certificate_in(workdir)}"\n'
        if scenario.logs:
            text += f'[access_log]\npath = "{log}"\n'
        return Launch(self.command(self.write(text, workdir)), workdir / "proxy.out", log)

    def write(self, text, workdir):
        """Writes a configuration, with an admin socket that no other weir has."""
        config = workdir / "weir.toml"
        config.write_text(f'{text}[admin]\nunix = "{workdir}/admin.sock"\n')
        return config


@dataclass(frozen=True)
class Haproxy:
    name: str
    binary: str
    descriptors: int
    is_tuned_for_size: bool = False
    tool = "haproxy"

    def version(self):
        return first_line_of([self.binary, "-v"]).partition(" - ")[0] + tls_library(
            [self.binary, "-vv"]
        )

    def variants(self, scenario):
        """Large bodies also run with splicing, or large buffers with TLS; the best run counts."""
        if scenario.has_large_bodies:
            return [self, Haproxy(self.name, self.binary, self.descriptors, is_tuned_for_size=True)]
        return [self]

    def command(self, config):
        return [self.binary, "-db", "-f", config]

    def launch(self, scenario, workdir, port):
        tls = f"ssl crt {certificate_in(workdir)}" if scenario.is_encrypted else ""
        splice = sizes = ""
        if self.is_tuned_for_size and tls:
            sizes = "tune.bufsize 131072"
        elif self.is_tuned_for_size:
            splice, sizes = "option splice-response", "tune.pipesize 524288"
        config = fill_template(
            f"haproxy-{template_of(scenario)}.cfg",
            workdir,
            port=port,
            backend_port=BACKEND_PORT,
            # An idle HTTP connection has no backend connection.
            connections_max=(self.descriptors - 600) * 2 // (4 if scenario.kind == "l4" else 3),
            splice=splice,
            sizes=sizes,
            scheme="https" if tls else "http",
            tls=tls and f"{tls} alpn h2,http/1.1",
            quic=f"bind quic4@127.0.0.1:{port} {tls} alpn h3" if scenario.kind == "quic" else "",
            log="log stdout format raw local0\n    option httplog" if scenario.logs else "",
        )
        log = workdir / "access.log"  # HAProxy logs to its stdout
        return Launch(self.command(config), log, log)


@dataclass(frozen=True)
class Nginx:
    name: str
    binary: str
    descriptors: int
    stream_module: Path
    has_large_buffers: bool = False
    tool = "nginx"

    def version(self):
        version = first_line_of([self.binary, "-v"]).removeprefix("nginx version: ")
        return version + tls_library([self.binary, "-V"])

    def variants(self, scenario):
        """Large bodies also run with large buffers, and the better result counts."""
        if scenario.has_large_bodies:
            return [self, Nginx(self.name, self.binary, self.descriptors, self.stream_module, True)]
        return [self]

    def command(self, config):
        return [self.binary, "-p", config.parent, "-e", "stderr", "-c", config]

    def launch(self, scenario, workdir, port):
        log = workdir / "access.log"
        tls = quic = ""
        if scenario.is_encrypted:
            certificate = certificate_in(workdir)
            tls = f"http2 on; ssl_certificate {certificate}; ssl_certificate_key {certificate};"
        if scenario.kind == "quic":
            quic = f"listen 127.0.0.1:{port} quic reuseport; quic_gso on;"
        buffers = "" if scenario.kind == "l4" else "proxy_buffers 8 16k;"
        if self.has_large_buffers:
            buffers = "proxy_buffer_size 128k; " + buffers.replace("16k", "128k")
        config = fill_template(
            f"nginx-{template_of(scenario)}.conf",
            workdir,
            port=port,
            backend_port=BACKEND_PORT,
            descriptors=self.descriptors,
            # Without the file, the module may be built in.
            module=f"load_module {self.stream_module};" if self.stream_module.exists() else "",
            buffers=buffers,
            ssl="ssl" if tls else "",
            tls=tls,
            quic=quic,
            log=f"{log} combined buffer=64k flush=1s" if scenario.logs else "off",
        )
        return Launch(self.command(config), workdir / "proxy.out", log)


def add_proxy_arguments(parser):
    add = parser.add_argument
    add("--weir", metavar="PATH", default=str(REPOSITORY / "target/production/weir"))
    add("--baseline", metavar="PATH", help="another build of weir, to compare with as well")
    add("--haproxy", metavar="PATH", help="default: the installed one")
    add(
        "--nginx",
        metavar="PATH",
        help="1.28 or newer, also the backend; default: the installed one",
    )
    add("--nginx-stream-module", metavar="PATH", type=Path, default=NGINX_STREAM_MODULE)
    host.add_congestion_argument(parser)


def nginx_of(arguments):
    return arguments.nginx or find_tool("nginx", "as a peer and as the backend")


def choose_contestants(arguments, names, descriptors):
    """Returns the proxies with these names, in this order."""
    makers = {
        "weir": lambda: Weir("weir", arguments.weir),
        "baseline": lambda: Weir("baseline", arguments.baseline or ""),
        "haproxy": lambda: Haproxy(
            "HAProxy", arguments.haproxy or find_tool("haproxy", "as a peer"), descriptors
        ),
        "nginx": lambda: Nginx(
            "nginx", nginx_of(arguments), descriptors, arguments.nginx_stream_module.absolute()
        ),
    }
    if unknown := set(names) - set(makers):
        raise BenchError(f"no proxy {', '.join(unknown)}; there are: {', '.join(makers)}")
    contestants = [makers[name]() for name in names]
    for name, contestant in zip(names, contestants):
        if not os.access(contestant.binary, os.X_OK):
            raise BenchError(
                f"{name} is not at {contestant.binary!r}; build it, or use --{name} PATH"
            )
    return contestants


def prepare_machine(congestion):
    """Takes the lock, raises limits, sets the congestion control, and moves this process off the
    proxy's core. Returns the lock and the descriptor limit.
    """
    host.require_two_cores()
    lock = host.lock_machine()
    descriptors = host.raise_descriptor_limit()
    host.require_free_ports([BACKEND_PORT, *range(FIRST_PORT, FIRST_PORT + 10)])
    host.use_congestion_control(congestion)
    os.environ["OPENSSL_CONF"] = str(Path(__file__).with_name("openssl.cnf").resolve())
    os.sched_setaffinity(0, {host.LOAD_CORE})
    return lock, descriptors
