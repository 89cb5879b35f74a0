"""Changes to the settings of `api`, which notes the generation and the currency of each start."""

import re
import ssl
import time
from concurrent.futures import ThreadPoolExecutor

from clients import AGENT
from deployment import Deployment
from harness.checks import check, check_equal, confirm, passed, until
from harness.client import request

FILE = "config/settings.yaml"


def starts(deployment: Deployment) -> dict[str, list[str]]:
    return {place: (it.host.home / "api-starts").read_text().splitlines() for place, it in deployment.nodes.items()}


def roll_out_good_change(deployment: Deployment) -> None:
    file, before = deployment.laptop.home / FILE, starts(deployment)
    old = re.search(r'"generation": (\d+)', file.read_text())
    generation = int(old[1]) + 1
    file.write_text(file.read_text().replace(old[0], f'"generation": {generation}'))
    deployment.apply("--rollout")
    expected = {place: [*lines, f"{generation} EUR"] for place, lines in before.items()}
    check_equal("the starts of api", starts(deployment), expected)
    passed("each instance has restarted once, with the new file")


def roll_out_crash(deployment: Deployment) -> None:
    laptop, before = deployment.laptop, starts(deployment)
    config = deployment.operate("config", "export")
    draft = laptop.write("crash.yaml", (laptop.home / FILE).read_text().replace("EUR", "euros"))
    started = time.monotonic()
    done = laptop.attempt("skein", "apply", "-f", draft, "--owner=git", "--rollout", "--timeout=60s")
    check(done.returncode == 1 and "reverted" in done.stdout + done.stderr, f"not reverted: {done}")
    passed(f"settings that crash api are reverted after {time.monotonic() - started:.1f} s")
    check_equal("the config after the revert", deployment.operate("config", "export"), config)
    until("api has its old settings", lambda: all(it[-1].endswith("EUR") for it in starts(deployment).values()))
    deployment.wait_for_instances()
    harmed = [place for place, lines in starts(deployment).items() if lines != before[place]]
    confirm(len(harmed) == 1, f"only one instance was restarted: {harmed}")


def restart_instances(deployment: Deployment) -> None:
    expected = {place: [*lines, lines[-1]] for place, lines in starts(deployment).items()}
    deployment.operate("restart", "api")
    check_equal("the starts of api", starts(deployment), expected)
    passed("`skein restart` has restarted each instance once, with the same settings")
    [api] = deployment.laptop.json("services", "api")["services"]
    releases = {it["release"] for it in api["holders"]}
    check_equal("the releases of api", releases, {str(it.host.home.resolve()) for it in deployment.nodes.values()})


def deploy_bad_release(deployment: Deployment) -> None:
    """The release passes its probe, and fails a path that only this step requests."""
    laptop, before = deployment.laptop, starts(deployment)
    for place, node in deployment.nodes.items():
        (node.host.home / "bad").mkdir(exist_ok=True)
        (node.host.home / "bad/broken").touch()
        (node.host.home / "bad/api-starts").unlink(missing_ok=True)
        deployment.link_release(place, "bad")
    tls = ssl.create_default_context(cafile=laptop.home / "site-root.pem")
    url, key = f"https://{deployment.nodes[AGENT].ip}/v1/report", {"x-api-key": "reference-partner-key"}
    with ThreadPoolExecutor() as pool:
        deploy = pool.submit(laptop.attempt, "skein", "restart", "api", "--timeout=60s")
        while not deploy.done():
            request(url, host="shop.internal", headers=key, tls=tls)
    done = deploy.result()
    for place in deployment.nodes:
        deployment.link_release(place, ".")
    check(done.returncode == 1 and "calls failed" in done.stderr, f"the deploy was not stopped: {done}")
    until("the instance is back in its previous release", lambda: starts(deployment) != before)
    deployment.wait_for_instances()
    harmed = [place for place, node in deployment.nodes.items() if (node.host.home / "bad/api-starts").exists()]
    confirm(len(harmed) == 1, f"a release whose calls fail has reached only one instance: {harmed}")


def check_secret(deployment: Deployment) -> None:
    """The search includes data directories, logs, audit logs and snapshots."""
    laptop = deployment.laptop
    laptop.write("shown", deployment.operate("config", "export") + str(deployment.dashboard("config")))
    found = laptop.attempt("grep", "-rlsF", "--devices=skip", "--file=token", ".").stdout.split()
    confirm(found == ["./token"], f"the Secret's value is only in the operator's file: {found}")
