#!/usr/bin/env python3
# tier: long
# area: services changes
# summary: The guide to moving in, with Django, Celery, PostgreSQL and nginx, through deployments, crashes and a reboot
# needs: root ip nft unshare nsenter openssl runuser initdb=conda:postgresql redis-server nginx=deb:nginx
# needs: python:django=pip:Django==5.2.* python:dj_database_url=pip:dj-database-url==3.* gunicorn=pip:gunicorn==23.*
# needs: python:celery=pip:celery==5.* python:redis=pip:redis==8.* python:psycopg2=pip:psycopg2-binary==2.*
# takes: 9m
# timeout: 20m
"""Follows docs/services/moving-in.md. No job may be lost, and a call may fail only for PostgreSQL's restart."""

import base64
import time

from harness.checks import check, check_equal, confirm, eventually, passed, until
from harness.hosts import descendants, is_running
from harness.sandbox import sandbox
from harness.traffic import Traffic
from stack import PASSWORD, Stack

# Longer than the default --stop-timeout.
LONG_JOB_SECONDS = 35


def move_in(stack: Stack) -> None:
    guide = stack.guide
    guide.follow("apply -f data.yaml")
    guide.follow("initdb", stdin=f"{PASSWORD}\n" * 2)
    guide.follow("skein forward")
    eventually("psql on the laptop reaches the database", lambda: stack.sql("SELECT 1", "postgres"))
    guide.follow("CREATE DATABASE")
    stack.sql("SET ROLE shop; CREATE TABLE shipped (id text, worker text, role text)")
    guide.follow("apply -f shop.yaml")
    guide.follow("gunicorn")
    guide.follow("migrate")
    stack.wait_until_running(stack.apps, release="1", role="shop_a", cache="64")
    for machine in stack.apps:
        machine.units["sinks"].wait_for("Subject: Shipping")
        machine.units["sinks"].wait_for("gunicorn.requests")
    command = (stack.laptop.home / "shop").read_text().partition(" root ")[2]
    done = stack.apps[0].attempt("env", "-i", f"PATH={stack.m3.bridge.box.home}/bin:/usr/bin:/bin", "sh", "-c", command)
    check_equal("the cron job's exit code and output", (done.returncode, done.stdout + done.stderr), (0, ""))


def deploy_broken_release(stack: Stack) -> None:
    for machine in stack.apps:
        (machine.add_release("broken") / "shop/wsgi.py").write_text("import time; time.sleep(7); import missing")
        machine.run("ln", "-sfn", "releases/broken", "/srv/shop/current")
    stack.guide.follow("skein restart", fails=True)
    stack.wait_until_running(stack.apps, release="1")
    harmed = [it.name for it in stack.apps if it.units["web"].log().count("Starting gunicorn") > 1]
    confirm(len(harmed) == 1, f"only one instance was restarted: {harmed}")


def crash_once(stack: Stack, **expected: str) -> None:
    """After a finished change, an exit restarts the same version. Celery exits with 0."""
    # A crash takes the calls in flight with it, and only an idempotent one may be sent again.
    stack.method, machine = "PUT", stack.apps[0]
    stack.wait_until_running(stack.apps, **expected)
    for name in ("web", "worker"):
        unit = machine.units[name]
        restarts = unit.log().count("restarting the command")
        (machine.srv / "crashes" / name).touch()
        until(f"{name} restarts", lambda it=unit, before=restarts: it.log().count("restarting the command") > before)
    stack.wait_until_running([machine], **expected)
    until("both have passed their trials", lambda: "RESTARTING" not in stack.instances("web", "worker"))
    stack.method = "POST"
    report = stack.laptop.attempt("skein", "doctor").stdout
    confirm(report.count("if th") >= 2, f"doctor reports both exits, with a remedy: {report}")


def deploy(stack: Stack) -> None:
    for machine in stack.apps:
        machine.add_release("2")
    stack.guide.follow("releases/2")
    stack.guide.follow("migrate")
    stack.guide.follow("skein restart")
    crash_once(stack, release="2")
    confirm(stack.instances("web").count("/srv/shop/releases/2") == 2, "`services` shows the release")


def rotate_password(stack: Stack) -> None:
    stack.guide.follow("user=shop_b")
    stack.guide.follow("PASSWORD NULL")
    stack.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop_a'")
    crash_once(stack, role="shop_b")


def change_value(stack: Stack) -> None:
    stack.edit(".env", "CACHE_MB=64", "CACHE_MB=128")
    stack.guide.follow(".env --rollout")
    crash_once(stack, cache="128")


def restart_database(stack: Stack) -> None:
    check(stack.sql("SELECT 1 FROM pg_stat_activity WHERE usename = 'shop_b' AND state = 'idle'"), "there is no pool")
    stack.edit("data.yaml", "max_connections = 100", "max_connections = 120")
    stack.guide.follow("apply -f data.yaml")
    check_equal("max_connections", stack.sql("SHOW max_connections"), ["120"])
    log = stack.m3.units["db"].log()
    confirm("fast shutdown" in log and "recovery" not in log, "PostgreSQL was shut down cleanly")


def reload_nginx(stack: Stack) -> None:
    def status(password: str) -> int:
        credentials = base64.b64encode(f"ada:{password}".encode()).decode()
        return stack.call("reports", "GET", "/", {"authorization": f"Basic {credentials}"}).status

    def set_password(password: str) -> None:
        stack.laptop.write("htpasswd", "ada:" + stack.laptop.run("openssl", "passwd", "-apr1", password))
        stack.guide.follow("apply -f reports.yaml")

    stack.m3.run("sh", "-c", "mkdir /srv/reports && touch /srv/reports/index.html")
    set_password("one")
    stack.guide.follow("skein run reports")
    eventually("nginx's workers read htpasswd", lambda: (status("one"), status("two")) == (200, 401))
    stack.edit("nginx.conf", "listen", "lisen")
    output = stack.guide.follow("apply -f reports.yaml", fails=True)
    confirm("check" in output and status("one") == 200, "the check command refuses a typo")
    stack.m3.units["reports"].stop()
    stack.m3.start_unit("reports")
    eventually("nginx starts while the typo is committed", lambda: status("one") == 200)
    stack.edit("nginx.conf", "lisen", "listen")
    set_password("two")
    eventually("it takes the next version", lambda: (status("one"), status("two")) == (401, 200))


def crash_late(stack: Stack) -> None:
    """Settings that cannot stay up fall back, since they replace no Secret value."""
    stack.edit("shop.yaml", "\nenv:\n", "\nstart_timeout: 30s\nenv:\n  EXTRA_MB: 1G\n")
    stack.laptop.skein("apply", "-f", "shop.yaml", "--rollout", seconds=300)
    stack.method = "PUT"
    stack.wait_until_running(stack.apps, extra="1G")
    for machine in stack.apps:
        (machine.srv / "cache-full").touch()
        stack.wait_until_running([machine], extra="0", release="2", role="shop_b")
    stack.method = "POST"
    report = stack.laptop.attempt("skein", "doctor").stdout
    check("web" in report and "worker" in report, f"doctor does not name both services: {report}")


def reboot_without_server(stack: Stack) -> None:
    """The value that crashes is still committed."""
    machine, node = stack.apps[1], stack.mesh.agents[1]
    stack.server.kill()
    for unit in reversed(machine.units.values()):
        unit.stop()
    node.stop()
    machine.kill_all()
    machine.mount()
    node.start()
    for name in machine.units:
        machine.start_unit(name)
    eventually("its web gets calls", lambda: stack.order()["machine"] == machine.name)
    eventually("its worker gets jobs", lambda: "Subject: Shipping" in machine.units["sinks"].output())
    stack.server.start().wait_until_ready()
    stack.mesh.wait_until_synced()
    stack.wait_until_running(stack.apps, extra="0", release="2", role="shop_b")


def roll_back(stack: Stack) -> None:
    stack.guide.follow("config rollback")
    eventually("doctor passes", lambda: stack.laptop.skein("doctor"))


def stop_everything(stack: Stack) -> None:
    """Each parent stops its own children, also behind a script that passes no signal on."""
    last_words = {
        "web": ("Handling signal: term", "Shutting down: Master"),
        "worker": ("Warm shutdown",),
        "db": ("fast shutdown", "database system is shut down"),
    }
    stack.apps[1].units["worker"].stop()
    for name, machine in (("web", stack.apps[0]), ("worker", stack.apps[0]), ("db", stack.m3)):
        direct = machine.commands[name]
        for command in (direct.replace(" -- ", " -- sh -c '\"$@\"; true' script "), direct):
            unit, orders = machine.units[name], []
            if name == "worker":
                orders.append(until("an order succeeds", lambda: stack.order(5))["order"])
                machine.units["sinks"].wait_for(orders[0])
            seen, processes = (len(unit.output()), len(unit.log())), descendants(unit.pid)
            unit.stop()
            said = unit.output()[seen[0] :] + unit.log()[seen[1] :]
            counts = [said.count(it) for it in (*last_words[name], "killing it")]
            check_equal(f"how often {name} said its last words, in {said}", counts, [1] * len(last_words[name]) + [0])
            check_equal(f"what {name} has left", [it for it in processes if is_running(it)], [])
            check(all(order in {it["order"] for it in stack.jobs()} for order in orders), "a job was lost")
            machine.commands[name] = command
            machine.start_unit(name)
            machine.units[name].wait_for("passed" if name == "worker" else "registered")
        passed(f"{name} stops cleanly")


def restart_during_long_jobs(stack: Stack) -> None:
    """Both workers have one, so that it does not matter which restarts first."""
    orders: list[str] = []

    def busy(among: list[str]) -> list[bool]:
        return [any(order in it.units["sinks"].output() for order in among) for it in stack.apps]

    while not all(busy(orders)):
        orders.append(stack.order(LONG_JOB_SECONDS)["order"])
        until("the job starts", lambda: any(busy(orders[-1:])))
    stack.laptop.skein("restart", "worker", seconds=300)
    confirm(set(orders) <= {it["order"] for it in stack.jobs()}, "the workers finish their long jobs")


def judge(stack: Stack, calls: Traffic, is_database_excused: bool) -> None:
    calls.wait_for_successes(5)
    calls.stop()
    errors = [it for it in calls.errors() if not (is_database_excused and "database error" in it)]
    check(not errors, f"{len(errors)} of {len(calls.outcomes)} calls failed: {errors[:3]}")
    orders = {it.result["order"] for it in calls.successes()}
    goal = f"{len(orders)} of {len(calls.outcomes)} calls succeeded, and all their jobs are done"
    eventually(goal, lambda: orders <= {it["order"] for it in stack.jobs()})
    ended = [(it.name, name) for it in stack.machines for name, unit in it.units.items() if unit.poll() is not None]
    check_equal("the units that have exited", ended, [])


def main() -> None:
    with sandbox(isolated=True) as box:
        stack = Stack(box)
        move_in(stack)
        steps = [deploy_broken_release, deploy, restart_during_long_jobs, rotate_password, change_value]
        for step in [*steps, restart_database, reload_nginx, crash_late, reboot_without_server, roll_back]:
            print(f"-- {step.__name__}", flush=True)
            calls, started = Traffic("calls", stack.order, pause_seconds=0.2), time.monotonic()
            step(stack)
            judge(stack, calls, is_database_excused=step is restart_database)
            print(f"took {time.monotonic() - started:.0f} s")
        stop_everything(stack)
        check_equal("the guide's blocks that did not run", stack.guide.unused, set())


if __name__ == "__main__":
    main()
