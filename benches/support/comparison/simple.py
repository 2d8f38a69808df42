"""Starts a proxy in front of simulated backends, to measure balancing and not CPU."""

from dataclasses import dataclass

from .contestants import FIRST_PORT
from .host import PROXY_CORE


@dataclass(frozen=True)
class Settings:
    """What an operator sets for these backends. weir has its default policy, and the peers choose
    the backend with the fewest connections.
    """

    # Concurrent requests that each backend can serve, if that is known.
    requests_max: int | None = None
    # weir finds the limit of the group itself.
    finds_limit: bool = False
    # Concurrent requests that the peers permit to each address; weir needs no such key.
    client_max: int | None = None
    # The peers check, retry and time out as suits clients that wait for 3 s, and keep the place of
    # a request whose client has left.
    handles_failures: bool = False


def start(stage, contestant, place, backends, settings=Settings()):
    """Returns the process, which listens at FIRST_PORT + place; `backends` are ports."""
    port = FIRST_PORT + place
    workdir = stage.folder(f"proxy-{place}")
    write = {"weir": weir, "haproxy": haproxy, "nginx": nginx}[contestant.tool]
    config = write(contestant, workdir, port, backends, settings)
    return stage.start_listening(
        contestant.command(config), PROXY_CORE, workdir / "proxy.out", port
    )


def weir(contestant, workdir, port, backends, settings):
    text = f"""workers = [0]
[[listener]]
name = "web"
address = "127.0.0.1:{port}"
[[site]]
group = "app"
[[group]]
name = "app"
"""
    if settings.finds_limit:
        text += 'requests_max = "auto"\n'
    for backend in backends:
        text += f'[[group.backend]]\naddress = "127.0.0.1:{backend}"\n'
        if settings.requests_max:
            text += f"requests_max = {settings.requests_max}\n"
    return contestant.write(text, workdir)


def haproxy(_contestant, workdir, port, backends, settings):
    text = f"""global
    nbthread 1
    maxconn 4000
defaults
    mode http
    http-reuse always
    option abortonclose
    timeout connect 5s
    timeout queue 5s
    timeout client 60s
    timeout server 60s
listen web
    bind 127.0.0.1:{port}
    balance leastconn
"""
    if settings.client_max:
        text += f"""    stick-table type ip size 10k expire 1m store conn_cur
    tcp-request connection track-sc0 src
    tcp-request connection reject if {{ sc0_conn_cur gt {settings.client_max} }}
"""
    if settings.handles_failures:
        text += """    no option abortonclose
    option httpchk GET /health
    option redispatch 1
    retry-on all-retryable-errors
    timeout queue 2s
    timeout server 3s
    default-server check inter 1s fall 2 rise 2 observe layer7 on-error mark-down
"""
    limit = f" maxconn {settings.requests_max}" if settings.requests_max else ""
    text += "".join(f"    server b{backend} 127.0.0.1:{backend}{limit}\n" for backend in backends)
    path = workdir / "haproxy.cfg"
    path.write_text(text)
    return path


def nginx(_contestant, workdir, port, backends, settings):
    limit = f" max_conns={settings.requests_max}" if settings.requests_max else ""
    failures = ""
    if settings.handles_failures:
        # nginx has no queue, so some requests have to wait in the backend.
        limit = f" max_conns={3 * settings.requests_max} max_fails=5"
        failures = (
            "proxy_next_upstream error timeout http_503; proxy_read_timeout 3s; "
            "proxy_ignore_client_abort on;"
        )
    servers = " ".join(f"server 127.0.0.1:{backend}{limit};" for backend in backends)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    path = workdir / "nginx.conf"
    path.write_text(f"""daemon off;
worker_processes 1;
pid nginx.pid;
error_log stderr crit;
events {{ worker_connections 4000; }}
http {{
    access_log off;
    keepalive_requests 1000000;
    {" ".join(f"{kind}_temp_path {kind};" for kind in kinds)}
    limit_conn_zone $binary_remote_addr zone=clients:1m;
    {f"limit_conn clients {settings.client_max};" if settings.client_max else ""}
    {failures}
    upstream app {{ least_conn; {servers} keepalive 256; }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://app;
            proxy_http_version 1.1;
            proxy_set_header Connection "";
        }}
    }}
}}
""")
    return path
