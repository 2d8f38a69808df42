"""Each proxy with the same sites, and each way in which it gets further ones.

Site `n` has the host `hn.example` and one of 500 groups of four backends. Only the group `live`
has a backend that responds, so a request that is sent to another one fails.
"""

import json
import signal
import socket

from changing import TOKEN, Asker, request_of
from comparison.contestants import BACKEND_PORT

PORT, ADMIN_PORT, TUNNEL_PORT = 8105, 9905, 8106
GROUPS = 500


def groups(count):
    """Returns the addresses of the backends of each group."""
    idle = {
        f"g{n}": [f"127.1.{n // 60}.{n % 60 * 4 + b + 1}:9" for b in range(4)] for n in range(count)
    }
    return {"live": [f"127.0.0.1:{BACKEND_PORT}"], "tunnel": [f"127.0.0.1:{TUNNEL_PORT}"], **idle}


def write(path, text):
    """Replaces a file at once, so that no proxy reads half of it."""
    new = path.with_name(".new")
    new.write_text(text)
    new.rename(path)


class Proxy:
    """A proxy that is changed by writing its file and sending `reload_signal`."""

    reload_signal = signal.SIGHUP
    file_name = "proxy.conf"

    def __init__(self, stage, program):
        self.stage, self.program = stage, program
        self.folder = stage.folder(type(self).__name__)
        self.file = self.folder / self.file_name
        self.sites, self.groups = {"127.0.0.1": "live", "tunnel.example": "tunnel"}, groups(0)

    def start(self):
        write(self.file, self.text())
        output = self.folder / "output"
        self.process = self.stage.start_listening(self.command(), "0,1", output, PORT)

    def load(self, count):
        """Adds this many sites with their groups. The last one is `last.example`."""
        self.groups = groups(GROUPS)
        self.sites |= {f"h{n}.example": f"g{n % GROUPS}" for n in range(count - 1)}
        Proxy.add(self, ["last.example"])

    def add(self, hosts):
        """Adds sites that lead to the group `live`."""
        self.sites |= dict.fromkeys(hosts, "live")
        write(self.file, self.text())
        self.process.send_signal(self.reload_signal)

    def stop(self):
        self.stage.stop(self.process)


class WeirReload(Proxy):
    file_name = "weir.toml"
    more = ""

    def command(self):
        return [self.program, "run", "-c", self.file]

    def text(self):
        head = f"""workers = 1
admin = {{ address = "127.0.0.1:{ADMIN_PORT}", token = "{TOKEN}", unix = false }}
{self.more}
[[listener]]
name = "web"
address = "127.0.0.1:{PORT}"
"""
        sites = (
            f'[[site]]\nhosts = ["{host}"]\ngroup = "{to}"\n' for host, to in self.sites.items()
        )
        backends = (
            f'[[group]]\nname = "{name}"\ncheck = false\nbackends = {json.dumps(addresses)}\n'
            for name, addresses in self.groups.items()
        )
        return "".join([head, *sites, *backends])


class WeirApi(WeirReload):
    def add(self, hosts):
        asker = Asker(ADMIN_PORT)
        for host in hosts:
            asker.ask(request_of("PUT", f"sites/{host}", {"hosts": [host], "group": "live"}))
        asker.close()


class HaproxyReload(Proxy):
    reload_signal = signal.SIGUSR2

    def command(self):
        return [self.program, "-W", "-db", "-f", self.file]

    def text(self):
        write(self.folder / "map", "".join(f"{host} {to}\n" for host, to in self.sites.items()))
        head = f"""global
    nbthread 1
    maxconn 1000
    stats socket {self.folder}/admin level admin
defaults
    mode http
    option idle-close-on-response
    timeout connect 5s
    timeout client 1h
    timeout server 1h
frontend web
    bind 127.0.0.1:{PORT}
    use_backend %[req.hdr(host),host_only,map_str({self.folder}/map)]
"""
        backends = (
            f"backend {name}\n"
            + "".join(f"    server s{n} {it}\n" for n, it in enumerate(addresses))
            for name, addresses in self.groups.items()
        )
        return "".join([head, *backends])


class HaproxyApi(HaproxyReload):
    def add(self, hosts):
        for host in hosts:
            with socket.socket(socket.AF_UNIX) as admin:
                admin.connect(str(self.folder / "admin"))
                admin.sendall(f"add map {self.folder}/map {host} live\n".encode())
                admin.recv(1000)


class Nginx(Proxy):
    """It has a map, like HAProxy. A `server` for each site would take far more time and memory."""

    def command(self):
        return [self.program, "-p", self.folder, "-e", "stderr", "-c", self.file]

    def text(self):
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        head = f"""daemon off; worker_processes 1; pid pid; events {{ }}
http {{ access_log off; map_hash_max_size 32768; map_hash_bucket_size 128;
{" ".join(f"{kind}_temp_path {kind};" for kind in kinds)}
keepalive_requests 1000000; keepalive_min_timeout 1s; proxy_http_version 1.1; proxy_read_timeout 1h;
proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection;
server {{
    listen 127.0.0.1:{PORT};
    if ($group = "") {{ return 404; }}
    location / {{ proxy_pass http://$group; }}
}}
"""
        sites = [
            "map $host $group {\n",
            *(f"{host} {to};\n" for host, to in self.sites.items()),
            "}\n",
        ]
        backends = (
            f"upstream {name} {{ {' '.join(f'server {it};' for it in addresses)} keepalive 32; }}\n"
            for name, addresses in self.groups.items()
        )
        return "".join([head, *sites, *backends, "}\n"])


# For each tool, how it gets a site by its API, if it has one, and by a reload.
WAYS = {
    "weir": {"API": WeirApi, "reload": WeirReload},
    "haproxy": {"API": HaproxyApi, "reload": HaproxyReload},
    "nginx": {"reload": Nginx},
}
