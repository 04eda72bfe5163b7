"""A Hugging Face Hub on the loopback interface, which serves one model and can refuse requests."""

import hashlib
import http.server
import json
import threading
from urllib.parse import unquote, urlsplit

COMMIT = "a" * 40


class MockHub(http.server.ThreadingHTTPServer):
    """Serves `files` under any ID. `refusals` maps a part of a URL to the status that it gets."""

    def __init__(self, files: dict[str, str]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.files = {name: text.encode() for name, text in files.items()}
        self.refusals: dict[str, int] = {}
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()


class _Handler(http.server.BaseHTTPRequestHandler):
    server: MockHub

    def do_GET(self) -> None:
        path = unquote(urlsplit(self.path).path)
        body = self._get_body(path)
        status, headers = (404, {"X-Error-Code": "EntryNotFound"}) if body is None else (200, {})
        for part, refusal in self.server.refusals.items():
            if part in path:
                status, headers, body = refusal, {"Retry-After": "0"}, None
        body = body or b""
        headers |= {"X-Repo-Commit": COMMIT, "ETag": _hash(body), "Content-Length": str(len(body))}
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_GET

    def _get_body(self, path: str) -> bytes | None:
        files = self.server.files
        if "/resolve/" in path:
            return files.get(path.split("/resolve/")[1].partition("/")[2])
        if "/tree/" in path:
            entries = [
                {"type": "file", "path": name, "size": len(data), "oid": _hash(data)}
                for name, data in files.items()
            ]
            return json.dumps(entries).encode()
        siblings = [{"rfilename": name} for name in files]
        return json.dumps({"id": "a/b", "sha": COMMIT, "siblings": siblings}).encode()

    def log_message(self, *args: object) -> None:
        """Keep the test output clean."""


def _hash(data: bytes) -> str:
    return hashlib.sha1(data, usedforsecurity=False).hexdigest()
