"""An application deletes its prices. Several failures later, the operator finds out who did it, and restores them."""

import json
import re

from deployment import Deployment
from harness.checks import check_equal, confirm

PREFIX = "/shop/prices/"
PRICES = {f"{PREFIX}coffee": '{"cents":320}', f"{PREFIX}tea": '{"cents":280}'}
REVISION_FILE = "prices.revision"


def write_and_delete(deployment: Deployment) -> None:
    for key, value in PRICES.items():
        deployment.operate("put", key, value)
        # A sync job repeats the value, so the history must still name its first author.
        deployment.laptop.run(*_etcdctl(deployment), "put", key, value)
    _delete(deployment)


def check_and_restore(deployment: Deployment) -> None:
    """Deletes the prices again at the end, for the next check."""
    laptop, key = deployment.laptop, f"{PREFIX}tea"
    broken = laptop.attempt(*_etcdctl(deployment), "put", key, '{"cents":')
    confirm(broken.returncode and f"KeyPolicy/prices refuses `{key}`" in broken.stderr, "a broken price is refused")
    diff = laptop.attempt("skein", "kv", "diff", "-f-", f"--prefix={PREFIX}", "--timeout=60s", stdin="tea: '{'")
    confirm(diff.returncode == 3 and f"refuses `{key}`" in diff.stderr, "its preview is refused too")
    history = deployment.operate("kv", "history", PREFIX, "--prefix", "-o", "json")
    authors = re.findall(r'"author":\s*"([^"]*)"', history)
    check_equal(f"the latest authors in {history}", authors[:4], ["shop", "shop", "admin", "admin"])
    deployment.operate("kv", "restore", PREFIX, "--to", (laptop.home / REVISION_FILE).read_text(), "--yes")
    check_equal("the restored prices", {it: deployment.operate("get", it).strip() for it in PRICES}, PRICES)
    _delete(deployment)


def _delete(deployment: Deployment) -> None:
    deleted = json.loads(deployment.laptop.run(*_etcdctl(deployment), "del", PREFIX, "--prefix", "--write-out=json"))
    deployment.laptop.write(REVISION_FILE, str(deleted["header"]["revision"] - 1))


def _etcdctl(deployment: Deployment) -> list[str]:
    address = deployment.mesh.server().address("client")
    login = [f"--endpoints=https://{address}", "--cacert=ca.pem", f"--user=shop:{deployment.password}"]
    return ["etcdctl", *login, "--dial-timeout=30s", "--command-timeout=30s"]
