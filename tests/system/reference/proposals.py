"""A change that the nodes' traffic samples stop, and a team's change in its own namespace."""

import json
import shutil
import uuid

from deployment import STORE_NAME, Deployment
from harness.checks import check, check_equal, confirm, eventually
from harness.client import request
from harness.hosts import Host

BLOG = """
kind: VirtualHost
name: blog
listeners: [default/http]
domains: [blog.internal]
routes: [{ respond: { status: 200, body: %s } }]
"""
FALSE_WILDCARD = """
kind: VirtualHost
name: draft
listeners: [https]
domains: [draft.internal]
routes: [{ match: { path: /admin/* }, respond: { status: 403 } }, { to: { service: web } }]
"""
SHARED = "{kind: Cluster, name: shared, endpoints: ['%s:9000'], edge_namespaces: [%s]}"


def check_accidents(deployment: Deployment) -> None:
    """Each change would remove something that the running mesh relies on, or expose what it should protect."""
    for resource, problem in (
        ("{kind: Defaults, route_timeout: 1m}", "--merge"),
        ("{kind: Service, name: api, protocol: http2}", "nodes: all"),
        (FALSE_WILDCARD, "is not a wildcard"),
    ):
        done = deployment.laptop.attempt("skein", "apply", "-f", "-", "--timeout=60s", stdin=resource)
        check(done.returncode != 0 and problem in done.stderr, f"{resource} was not refused: {done}")


def check_impact(deployment: Deployment) -> None:
    """The draft mistypes a port, and drops the only caller of `billing`."""
    laptop = deployment.laptop
    draft = shutil.copytree(laptop.home / "config", laptop.home / "draft", dirs_exist_ok=True)
    for file, right, wrong in (
        (draft / "edge.yaml", '":443"', '":433"'),
        (draft / "policy.yaml", "billing\nallow: [{ from: [worker]", "billing\nallow: [{ from: [web]"),
    ):
        file.write_text(file.read_text().replace(right, wrong))
    apply = ("apply", "-f", draft, "--owner=git", "--prune", "--timeout=60s")
    config = deployment.operate("config", "export")
    check_accidents(deployment)
    impact = laptop.json(*apply, "--dry-run")["impact"]
    for traffic, nodes in (("port 443", deployment.nodes.values()), ("billing", [deployment.nodes["m2"]])):
        rows = [it for it in impact["rows"] if it["effect"] == "fails" and traffic in it["traffic"]]
        found = {node for it in rows for node in it["nodes"]}
        check_equal(f"the nodes on which {traffic} fails, in {impact}", found, {it.name for it in nodes})
    done = laptop.attempt("skein", *apply, "--rollout", "-o", "json")
    check(done.returncode == 1 and json.loads(done.stdout or "{}").get("refused"), f"not refused: {done}")
    confirm(deployment.operate("config", "export") == config, "the impact on servers and the agent refuses a roll-out")


def check_team(deployment: Deployment) -> None:
    laptop = deployment.laptop
    login = {
        "SKEIN_ENDPOINTS": f"https://{STORE_NAME}:2379",
        "SKEIN_CACERT": str(laptop.home / "ca.pem"),
        "SKEIN_USER": f"blog:{deployment.password}",
        "SKEIN_TIMEOUT": "60s",
    }
    team = Host("team", laptop.home / "team", laptop.environment | login)

    def is_served(text: str) -> bool:
        return all(request(f"http://{it.ip}/", host="blog.internal").text == text for it in deployment.nodes.values())

    apply, post = ("apply", "-f", "-", "--namespace=blog"), f"post-{uuid.uuid4()}"
    team.skein(*apply, stdin=BLOG % "welcome")
    team.skein(*apply, "--rollout", f"--message={post}", stdin=BLOG % post)
    eventually("every node serves the team's staged change", lambda: is_served(post))
    versions = team.json("config", "history")["versions"]
    check(any(it["message"] == post for it in versions), f"the team's history lacks its change: {versions}")
    check_equal("the authors in the team's history", {it["author"] for it in versions}, {"blog"})
    team.skein("config", "rollback")
    eventually("the team has undone it", lambda: is_served("welcome"))
    for own, foreign, problem in (
        ("respond: { status: 200, body: %s }", "to: { service: default/billing }", "not shared"),
        ("respond: { status: 200, body: %s }", "to: 'localhost:6379'", "on the nodes themselves"),
        ("blog.internal", "'*.internal'", "overlaps"),
    ):
        done = team.attempt("skein", *apply, stdin=BLOG.replace(own, foreign).replace("%s", "x"))
        confirm(done.returncode == 3 and problem in done.stderr, f"the team may not use {foreign}")

    laptop.skein("apply", "-f", "-", stdin=SHARED % (laptop.address, "blog"))
    borrowed = BLOG.replace("routes: [", "routes: [{ match: { path: /shared }, to: default/shared }, ") % "welcome"
    team.skein(*apply, stdin=borrowed)
    report = laptop.skein("apply", "-f", "-", "--wait=60s", stdin=SHARED % (laptop.address, ""))
    confirm("withdrawn from `blog`" in report and is_served("welcome"), "the owner takes back a Cluster that is in use")
    team.skein("config", "rollback")
    confirm(team.attempt("skein", *apply, stdin=borrowed).returncode == 3, "the team cannot route to it again")
    laptop.skein("config", "delete", "cluster", "shared")
