"""Client for full TLS handshakes, with one request per connection; wrk would resume sessions.

Usage: handshakes.py PORT CONNECTIONS SECONDS. Prints one line of JSON.
"""

import json
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from hold_idle import open_used

REQUEST = b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n"


def main():
    port, connections, seconds = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
    trusting = ssl._create_unverified_context()
    end = time.monotonic() + seconds

    def client(_):
        results = []
        while time.monotonic() < end:
            if connection := open_used(port, REQUEST, trusting):
                connection.close()
            results.append(connection is not None)
        return results

    with ThreadPoolExecutor(connections) as threads:
        results = sum(threads.map(client, range(connections)), [])
    print(
        json.dumps({"requests": sum(results), "seconds": seconds, "errors": results.count(False)})
    )


main()
