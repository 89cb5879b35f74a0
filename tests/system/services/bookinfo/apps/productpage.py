# part-of: bookinfo
"""The front end. Like the other applications, it knows nothing about Skein."""

import json
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Page(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = json.dumps({name: self.fetch(name) for name in ("details", "reviews")}).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def fetch(self, name: str) -> object:
        headers = {"end-user": self.headers.get("end-user", "guest")}
        with urllib.request.urlopen(urllib.request.Request(f"http://{name}:9080/{name}/1", headers=headers)) as found:
            return json.load(found)


ThreadingHTTPServer(("", 9080), Page).serve_forever()
