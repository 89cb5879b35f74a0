"""Certificates and tokens, made with openssl."""

import base64
import json
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path

from .hosts import Host


def make_certificate(host: Host, name: str, names: str = "", *, ca: str = "", days: int = 30) -> tuple[Path, Path]:
    """Writes and returns NAME.pem and NAME.key. Without `names`, its subjectAltName, the certificate is a CA's."""
    command = f"req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days {days} -subj /CN={name}"
    command += f" -addext basicConstraints=CA:FALSE -addext subjectAltName={names}" if names else ""
    # Strict verifiers, such as aioquic's, refuse a CA without this.
    command += "" if names else " -addext keyUsage=digitalSignature,keyCertSign"
    command += f" -CA {ca}.pem -CAkey {ca}.key" if ca else ""
    openssl(host, f"{command} -out {name}.pem -keyout {name}.key")
    return host.home / f"{name}.pem", host.home / f"{name}.key"


def make_jwt(algorithm: str, claims: Mapping[str, object], sign: Callable[[str], bytes]) -> str:
    text = ".".join(base64url(json.dumps(part).encode()) for part in [{"alg": algorithm}, claims])
    return f"{text}.{base64url(sign(text))}"


def openssl(host: Host, arguments: str, stdin: bytes = b"") -> bytes:
    command = ["openssl", *arguments.split()]
    return subprocess.run(command, cwd=host.home, input=stdin, capture_output=True, check=True).stdout


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
