"""The certificates, credentials and plugin modules of the cases."""

from base64 import b64encode
from hashlib import sha1, sha256

from harness.certificates import make_certificate
from harness.hosts import Host

SHOP_NAMES = "DNS:shop.test,DNS:www.shop.test"
# The names and the issuer of each certificate. Clients trust `root`.
CERTIFICATES = {
    "root": ("", ""),
    "next_root": ("", ""),
    "intermediate": ("", "root"),
    "shop": (SHOP_NAMES, "root"),
    "leaf": (SHOP_NAMES, "intermediate"),
    "apex": ("DNS:shop.test", "root"),
    "other": ("DNS:other.test", "root"),
    "provider": ("IP:127.0.0.1", "root"),
    "partner": ("DNS:partner.test", "root"),
    "guest": ("DNS:guest.test", "next_root"),
}
# The variable $KIND_USER exists for every user.
CREDENTIALS = {
    "hash": lambda user: "sha256:" + sha256(f"{user}-key".encode()).hexdigest(),
    "password": lambda user: "{SHA}" + b64encode(sha1(f"{user}-password".encode()).digest()).decode(),
    "basic": lambda user: "Basic " + b64encode(f"{user}:{user}-password".encode()).decode(),
}
# What each module does with a request. 0 lets it continue.
MODULES = {"v1": "i32.const 0", "v2": "nop i32.const 0", "traps": "unreachable"}
MODULE = """(module
  (memory (export "memory") 1)
  (func (export "proxy_abi_version_0_2_1"))
  (func (export "malloc") (param i32) (result i32) i32.const 1024)
  (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) {}))"""


def create(host: Host) -> dict[str, str]:
    """Writes the files, and returns their variables."""
    variables = {"ca_file": str(host.home / "root.pem"), "unserved": str(host.home / "unserved")}
    for directory in ("www", "unserved"):
        (host.home / directory).mkdir()
    host.write("unserved/index.html", "<script></script>")
    for name, (names, issuer) in CERTIFICATES.items():
        certificate, key = make_certificate(host, name, names, ca=issuer, days=90)
        variables |= {f"pem_{name}": certificate.read_text(), f"key_{name}": key.read_text()}
    for name, body in MODULES.items():
        host.run("wat2wasm", host.write(f"{name}.wat", MODULE.format(body)), "-o", f"{name}.wasm")
        module = (host.home / f"{name}.wasm").read_bytes()
        variables |= {f"sha256_{name}": sha256(module).hexdigest(), f"size_{name}": f"{len(module)}B"}
    return variables
