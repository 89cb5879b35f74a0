"""A mock OpenID provider on loopback, and browsers that sign in at it."""

import contextlib
import http.client
import http.server
import json
import threading
import urllib.parse
from collections.abc import Mapping

from ..signer import LIFETIME_SECONDS, Signer
from .meter import request

CLIENT_ID = "bench"


class Provider(contextlib.ExitStack):
    """Serves discovery, its keys and the token of the login in progress, for any code."""

    def __init__(self, signer: Signer) -> None:
        super().__init__()
        self.signer, self.id_token = signer, ""
        respond = self._respond

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.rfile.read(int(self.headers.get("content-length", 0)))
                body = json.dumps(respond(self.path)).encode()
                self.wfile.write(b"HTTP/1.0 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))

            do_POST = do_GET

        server = self.enter_context(http.server.HTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)
        self.issuer = f"http://127.0.0.1:{server.server_port}"

    def sign_in(self, proxy: http.client.HTTPConnection, claims: Mapping[str, object]) -> str:
        """Signs a user in, and returns the `Cookie` header of the session."""
        redirect, _ = request(proxy, "/", headers={"accept": "text/html"}, status=303)
        query = dict(urllib.parse.parse_qsl(redirect["location"].partition("?")[2]))
        self.id_token = self.signer.sign({**claims, "iss": self.issuer, "aud": CLIENT_ID, "nonce": query["nonce"]})
        callback = f"/oauth2/callback?code=code&state={query['state']}"
        return _cookies(request(proxy, callback, headers={"cookie": _cookies(redirect)}, status=303)[0])

    def _respond(self, path: str) -> object:
        if path == "/keys":
            return json.loads(self.signer.jwks)
        if path == "/token":
            return {"access_token": "access", "id_token": self.id_token, "expires_in": LIFETIME_SECONDS}
        paths = {"issuer": "", "authorization_endpoint": "/authorize", "token_endpoint": "/token", "jwks_uri": "/keys"}
        return {name: self.issuer + path for name, path in paths.items()}


def _cookies(headers: http.client.HTTPMessage) -> str:
    return "; ".join(line.partition(";")[0] for line in headers.get_all("set-cookie", []))
