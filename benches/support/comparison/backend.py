"""The backends: one nginx on the load core, with responses of 65 bytes to 100 MB."""

import socket

from .contestants import BACKEND_PORT, fill_template
from .host import LOAD_CORE

SMALL_BODY = "weir bench backend: sixty-five bytes of answer, no more, no less."
BODY_BYTES = {
    "/": len(SMALL_BODY),
    "/100k": 100_000,
    "/100m": 100_000_000,
}


def start_backend(stage, nginx, descriptors):
    write_bodies(stage.workdir / "bodies")
    config = fill_template(
        "backend.conf",
        stage.workdir,
        port=BACKEND_PORT,
        descriptors=descriptors,
        small_body=SMALL_BODY,
    )
    command = [nginx, "-p", stage.workdir, "-e", "stderr", "-c", config]
    return stage.start_listening(command, LOAD_CORE, stage.workdir / "backend.out", BACKEND_PORT)


def count_requests():
    """Returns the number of requests that the backends have received."""
    with socket.create_connection(("127.0.0.1", BACKEND_PORT), timeout=10) as connection:
        connection.sendall(b"GET /status HTTP/1.0\r\n\r\n")
        page = connection.makefile().read()
    return int(page.partition("handled requests")[2].split()[2])


def write_bodies(directory):
    directory.mkdir()
    for path, size in BODY_BYTES.items():
        if path != "/":
            (directory / path[1:]).write_bytes(b"weir" * (size // 4))
