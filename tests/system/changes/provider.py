"""The OpenID providers, which also issue the clients' JWTs."""

import base64
import json
import ssl
import sys
import time
from pathlib import Path
from urllib.parse import parse_qsl

from catalogue import Tree
from harness.hosts import Host
from harness.upstreams import Upstream

sys.path.append(str(Path(__file__).with_name("mutations")))
import mocks  # noqa: E402

# An authorization code is this prefix and the login's nonce.
CODE_PREFIX = "login-"
CLIENTS = (b"app:client-secret", b"app:next-secret")

_keys: dict[str, mocks.SigningKey] = {}


def start(host: Host) -> dict[str, str]:
    """Returns the variables."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(host.home / "provider.pem", host.home / "provider.key")
    variables = {}
    for suffix in ("", "2"):
        key = mocks.SigningKey(host)
        issuer = f"https://{Upstream(handler=_Provider, state=key, tls=tls).address}"
        _keys[issuer] = key
        variables |= {f"issuer{suffix}": issuer, f"jwks{suffix}": json.dumps(key.jwks)}
    return variables


def token(claims: Tree) -> str:
    now = int(time.time())
    claims = {"iss": next(iter(_keys)), "aud": "app", "sub": "ann", "iat": now, "exp": now + 7200, **claims}
    return _keys[claims["iss"]].token(claims)


class _Provider(mocks.Provider):
    """Has two valid secrets, as during a rotation, and refuses unknown paths and codes."""

    def do_GET(self) -> None:
        if self.path in ("/.well-known/openid-configuration", "/keys", "/userinfo"):
            return super().do_GET()
        self._json(404, {})

    def do_POST(self) -> None:
        code = dict(parse_qsl(self.read_body())).get("code", "")
        if base64.b64decode(self.headers.get("authorization", "").removeprefix("Basic ")) not in CLIENTS:
            return self._json(401, {"error": "invalid_client"})
        if not code.startswith(CODE_PREFIX):
            return self._json(400, {"error": "invalid_grant"})
        user = {"email": "ann@site.test", "email_verified": True, "groups": ["staff"]}
        identity = token({"iss": f"https://{self.server.address}", "nonce": code.removeprefix(CODE_PREFIX), **user})
        self._json(200, {"id_token": identity, "access_token": "access", "token_type": "Bearer", "expires_in": 7200})
