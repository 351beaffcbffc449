"""Serves one folder as every model and dataset of the Hugging Face Hub, for hosts without a route to the real one.

    python3 launch/lab/python/stand_in_hub.py FOLDER ADDRESS PORT
"""

import contextlib
import functools
import hashlib
import json
import mmap
import re
import socket
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

COMMIT = "0123456789abcdef0123456789abcdef01234567"


@functools.cache
def sha256(path: Path) -> str:
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return hashlib.sha256(content).hexdigest()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    files: dict[str, Path] = {}

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if "/tree/" in path:
            listed = [{"type": "file", "path": name, "size": file.stat().st_size} for name, file in self.files.items()]
            body = json.dumps(listed).encode()
            if self.begin(200, len(body)):
                self.wfile.write(body)
        elif "/resolve/" in path and (file := self.files.get(path.rpartition("/")[2])):
            self.send_file(file)
        else:
            self.begin(404, 0)

    def send_file(self, path: Path) -> None:
        size, asked = path.stat().st_size, re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        first, last = (int(asked[1]), min(int(asked[2] or size), size - 1)) if asked else (0, size - 1)
        if self.begin(206 if asked else 200, last + 1 - first, f"bytes {first}-{last}/{size}" if asked else None):
            with contextlib.suppress(ConnectionError):
                self.send_body(path, first, last + 1 - first)

    def send_body(self, path: Path, first: int, length: int) -> None:
        with path.open("rb") as file:
            self.connection.sendfile(file, first, length)

    def begin(self, status: int, length: int, content_range: str | None = None) -> bool:
        """Sends the headers, and returns whether a body follows."""
        self.send_response(status)
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("Content-Length", str(length))
        if "/datasets/" in self.path and (file := self.files.get(self.path.rpartition("/")[2])):
            self.send_header("X-Linked-ETag", f'"{sha256(file)}"')
        if content_range:
            self.send_header("Content-Range", content_range)
        self.end_headers()
        return self.command == "GET" and length > 0


class Server(ThreadingHTTPServer):
    def server_bind(self) -> None:
        # Networks that deliver large files send with BBR. The base class would also look its own name up.
        with contextlib.suppress(OSError):
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        self.socket.bind(self.server_address)


if __name__ == "__main__":
    Handler.files = {file.name: file for file in Path(sys.argv[1]).iterdir() if file.is_file()}
    with Server((sys.argv[2], int(sys.argv[3])), Handler) as server:
        print("ready", file=sys.stderr, flush=True)
        server.serve_forever()
