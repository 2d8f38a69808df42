"""load.py ADDRESS: sends requests for echo.test until SIGTERM, and fails if one is lost. Nothing is retried."""

import collections
import http.client
import select
import signal
import ssl
import sys
import threading

address = sys.argv[1]
results = []
stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())


def client(method, keeps_alive, has_tls):
    if has_tls:
        connection = http.client.HTTPSConnection(address, timeout=30, context=ssl._create_unverified_context())
    else:
        connection = http.client.HTTPConnection(address, timeout=30)
    while not stop.wait(0.1):
        try:
            # Every client notices that an idle connection was closed.
            if connection.sock and select.select([connection.sock], [], [], 0)[0]:
                connection.close()
            connection.request(method, "/", b"x" * 100 if method == "POST" else None, {"Host": "echo.test"})
            response = connection.getresponse()
            response.read()
            result = response.status
        except (OSError, http.client.HTTPException) as error:
            result = type(error).__name__
        results.append(result)
        if not keeps_alive or result != 200:
            connection.close()


kinds = [("GET", False), ("GET", True), ("POST", True)]
threads = [threading.Thread(target=client, args=(*kind, tls)) for kind in kinds for tls in (False, True)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print("results:", dict(collections.Counter(results)))
sys.exit(set(results) != {200})
