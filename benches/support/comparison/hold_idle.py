"""Client of the idle-memory scenarios: opens connections, sends one request on each, then leaves
them idle.

Usage: hold_idle.py PORT COUNT PROTOCOL, where "tls" and "h2" are encrypted. Prints how many got the
response; after the next line on stdin, how many were closed meanwhile.
"""

import socket
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor

# As many as in the warm-up, so that the proxy needs no further buffers for them.
AT_ONCE = 16
# The end of the backend's body.
RESPONSE_END = b"no more, no less."
# The preface, empty settings, and the headers of GET / with the authority "a" on stream 1.
HTTP2_REQUEST = (
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"
    b"\0\0\x06\x01\x05\0\0\0\x01\x82\x87\x84\x01\x01a"
)
HTTP2_SETTINGS_ACK = b"\0\0\0\x04\x01\0\0\0\0"


def open_used(port, request, trusting):
    """Returns a connection after one successful exchange, or None."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=10)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if trusting:
        connection = trusting.wrap_socket(connection)
    connection.sendall(request)
    response = b""
    while RESPONSE_END not in response:
        if not (piece := connection.recv(4096)):
            return None
        response += piece
    if request == HTTP2_REQUEST:
        connection.sendall(HTTP2_SETTINGS_ACK)
    return connection


def is_closed(connection):
    connection.setblocking(False)
    try:
        return connection.recv(1) == b""
    except (BlockingIOError, ssl.SSLWantReadError):
        return False
    except OSError:
        return True


def main():
    port, count = int(sys.argv[1]), int(sys.argv[2])
    request = f"GET / HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n\r\n".encode()
    trusting = ssl._create_unverified_context() if sys.argv[3] in ("tls", "h2") else None
    if sys.argv[3] == "h2":
        request = HTTP2_REQUEST
        trusting.set_alpn_protocols(["h2"])
    with ThreadPoolExecutor(AT_ONCE) as threads:
        opened = threads.map(lambda _: open_used(port, request, trusting), range(count))
        held = [connection for connection in opened if connection]
    print(len(held), flush=True)
    sys.stdin.readline()
    print(sum(is_closed(connection) for connection in held), flush=True)


if __name__ == "__main__":
    main()
