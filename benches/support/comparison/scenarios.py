"""The scenarios in which a client loads one proxy after the other."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Scenario:
    name: str
    # The listener: "l4", "l7", "tls" (HTTP/1.1 and HTTP/2) or "quic".
    kind: str
    # The client: "requests" (wrk), "streams" (h2load), "quic" or "paced" (weir bench),
    # "handshakes", "bulk" or "idle".
    load: str
    connections: int
    label: str = ""
    path: str = "/"
    # A connection for each request.
    close: bool = False
    # Requests per second; without it, each connection sends the next one when it has a response.
    rate: int | None = None
    # Concurrent requests on each connection of HTTP/2 or HTTP/3.
    streams: int | None = None
    logs: bool = False

    @property
    def is_encrypted(self):
        return self.kind in ("tls", "quic")

    @property
    def has_large_bodies(self):
        return self.path != "/"


KEPT = "64 connections, kept alive"
EACH = "a connection for each request"
LARGE = "responses of 100 KB"
DOWNLOAD = "a download of 100 MB"
SINGLE = "64 connections, one request at a time"
SEVERAL = "16 connections, 8 requests at a time"

SCENARIOS = (
    Scenario("http-64", "l7", "requests", 64, KEPT),
    Scenario("http-1000", "l7", "requests", 1000, "1,000 connections, kept alive"),
    Scenario("http-close", "l7", "requests", 64, EACH, close=True),
    Scenario("http-log", "l7", "requests", 64, "64 connections, with an access log", logs=True),
    Scenario("http-100k", "l7", "requests", 64, LARGE, path="/100k"),
    Scenario("http-bulk", "l7", "bulk", 1, DOWNLOAD, path="/100m"),
    Scenario("http-latency", "l7", "paced", 64, "5,000 requests a second", rate=5_000),
    Scenario("https-64", "tls", "requests", 64, KEPT),
    Scenario("https-100k", "tls", "requests", 64, LARGE, path="/100k"),
    Scenario("https-close", "tls", "requests", 16, f"{EACH}, resumed", close=True),
    Scenario("https-full", "tls", "handshakes", 8, f"{EACH}, full handshake"),
    Scenario("http2-64", "tls", "streams", 64, SINGLE, streams=1),
    Scenario("http2-16x8", "tls", "streams", 16, SEVERAL, streams=8),
    Scenario("http2-100k", "tls", "streams", 16, LARGE, path="/100k", streams=1),
    Scenario("http3-64", "quic", "quic", 64, SINGLE, streams=1),
    Scenario("http3-16x8", "quic", "quic", 16, SEVERAL, streams=8),
    Scenario("http3-100k", "quic", "quic", 16, LARGE, path="/100k", streams=1),
    Scenario("http3-close", "quic", "quic", 16, EACH, close=True, streams=1),
    Scenario("tcp-64", "l4", "requests", 64, KEPT),
    Scenario("tcp-close", "l4", "requests", 64, EACH, close=True),
    Scenario("tcp-bulk", "l4", "bulk", 1, DOWNLOAD, path="/100m"),
    # The numbers fit the usual limit of 20,000 descriptors, of which weir keeps a part free.
    Scenario("memory-http", "l7", "idle", 10_000, "HTTP"),
    Scenario("memory-https", "tls", "idle", 2_000, "HTTPS"),
    Scenario("memory-http2", "tls", "idle", 2_000, "HTTP/2", streams=1),
    Scenario("memory-http3", "quic", "idle", 500, "HTTP/3", streams=1),
    Scenario("memory-tcp", "l4", "idle", 8_000, "TCP"),
)
