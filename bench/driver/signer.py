"""RS256 tokens, signed by OpenSSL's library."""

import base64
import ctypes.util
import hashlib
import json
import time
from collections.abc import Mapping

from .process import BenchError

LIFETIME_SECONDS = 86_400
KEY_BYTES = 256
NID_SHA256 = 672


class Signer:
    """A new RSA key, with its key set in `jwks`. The `openssl` command would need a process for each token."""

    def __init__(self) -> None:
        self.crypto = crypto = ctypes.CDLL(ctypes.util.find_library("crypto"))
        crypto.RSA_new.restype = crypto.BN_new.restype = crypto.RSA_get0_n.restype = ctypes.c_void_p
        self.key, exponent = ctypes.c_void_p(crypto.RSA_new()), ctypes.c_void_p(crypto.BN_new())
        crypto.BN_set_word(exponent, ctypes.c_ulong(65_537))
        if not crypto.RSA_generate_key_ex(self.key, 8 * KEY_BYTES, exponent, None):
            raise BenchError("libcrypto failed to generate an RSA key")
        modulus = ctypes.create_string_buffer(KEY_BYTES)
        crypto.BN_bn2bin(ctypes.c_void_p(crypto.RSA_get0_n(self.key)), modulus)
        key = {"kty": "RSA", "kid": "bench", "alg": "RS256", "n": _base64(modulus.raw), "e": "AQAB"}
        self.jwks = json.dumps({"keys": [key]})

    def sign(self, claims: Mapping[str, object]) -> str:
        parts = [{"alg": "RS256", "kid": "bench"}, {**claims, "exp": int(time.time()) + LIFETIME_SECONDS}]
        message = ".".join(_base64(json.dumps(part).encode()) for part in parts)
        digest, signature = hashlib.sha256(message.encode()).digest(), ctypes.create_string_buffer(KEY_BYTES)
        length = ctypes.byref(ctypes.c_uint())
        if not self.crypto.RSA_sign(NID_SHA256, digest, len(digest), signature, length, self.key):
            raise BenchError("libcrypto failed to sign a token")
        return f"{message}.{_base64(signature.raw)}"


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
