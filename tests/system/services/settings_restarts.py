#!/usr/bin/env python3
# tier: long
# area: services changes
# summary: Restarts for new Settings under traffic, with --isolate, --user, --probe-command and a wrapper script
# needs: root ip nft unshare nsenter setpriv curl nginx=deb:nginx python:grpc
"""Each instance of one Service is started in a different way. All serve their directory of settings."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

from harness.checks import TIMEOUT_SECONDS, check_equal, confirm, eventually, skip_part
from harness.hosts import Process
from harness.machines import Bridge
from harness.nodes import LoopbackNode, Node
from harness.sandbox import Sandbox, sandbox

CONFIG = "{ kind: Service, name: web }\n---\n{ kind: Service, name: api, user: nobody }"
PLAIN_USER = ("setpriv", "--reuid=nobody", "--regid=65534", "--clear-groups")
CURL = "curl --disable --silent --show-error --fail --max-time 60"
# The server holds the port in a session of its own, and the script passes no signal on.
WRAPPER = """
echo $SKEIN_SETTINGS_DIR $(ulimit -Sn) $WORD
test $WORD != crash
setsid /usr/bin/python3 -m http.server --bind 127.0.0.1 --directory $SKEIN_SETTINGS_DIR 8000 2>/dev/null &
wait
"""
NGINX = """daemon off; error_log stderr notice; pid /dev/shm/nginx.pid; worker_processes 2; events {}
http { access_log off; client_body_temp_path /dev/shm; proxy_temp_path /dev/shm; fastcgi_temp_path /dev/shm;
  uwsgi_temp_path /dev/shm; scgi_temp_path /dev/shm; server { listen 127.0.0.1:8001; return 200 WORD; } }"""
# After SIGTERM, it waits for its calls, as most gRPC servers do.
GRPC_SERVER = """
import concurrent.futures, grpc, os, signal, time
def watch(request, call):
    yield b"first"
    while call.is_active(): time.sleep(0.1)
def upload(requests, call):
    print("uploading", flush=True)
    return b"".join(requests)
def slow(request, call):
    call.send_initial_metadata(())
    print("working", flush=True)
    time.sleep(15)  # longer than the drain waits for streams
    print("worked", flush=True)
    return b"done"
methods = dict(Watch=grpc.unary_stream_rpc_method_handler(watch), Slow=grpc.unary_unary_rpc_method_handler(slow),
    Upload=grpc.stream_unary_rpc_method_handler(upload))
server = grpc.server(concurrent.futures.ThreadPoolExecutor(8), [grpc.method_handlers_generic_handler("T", methods)])
server.add_insecure_port("127.0.0.1:8002")
server.start()
signal.signal(signal.SIGTERM, lambda *_: print("stopping", flush=True) or server.stop(3600))
print("started", os.environ["WORD"], flush=True)
server.wait_for_termination()
"""
GRPC_CLIENT = """
import grpc, itertools, sys
channel = grpc.insecure_channel("rpc.skein:80", [("grpc.enable_http_proxy", 0)])
watch = channel.unary_stream("/T/Watch")(b"")
print(next(watch).decode(), flush=True)
upload = channel.stream_unary("/T/Upload").future(itertools.chain([b"a"], sys.stdin.buffer))
print(channel.unary_unary("/T/Slow")(b"").decode(), flush=True)
print("ended", watch.code(), upload.code(), flush=True)
"""


def apply(node: Node, word: str) -> None:
    values = f"env: {{ WORD: {word} }}, files: {{ a: {word} }}"
    node.apply(f"{{ kind: Settings, name: api, {values}, min_healthy_time: 1s }}")


def start_instances(box: Sandbox) -> list[Process]:
    run = ("prlimit", "--nofile=500:", "skein", "run", "api", "--port=8000")
    probe = f"--probe-command=test $({CURL} localhost:8000/a) = $WORD"
    modes = {
        "shared": (*run, "--user=nobody"),
        "isolated": (*run, "--user=nobody", "--isolate"),
        "probed": (*run, "--user=nobody", "--isolate", probe),
    }
    if box.attempt(*PLAIN_USER, "unshare", "--map-root-user", "--net", "true").returncode == 0:
        modes["unprivileged"] = (*PLAIN_USER, "env", f"PATH={box.home}/bin:/usr/bin:/bin", *run, "--isolate")
    else:
        skip_part("a plain user: this machine does not allow user namespaces")
    instances = [box.start(name, *line, "--", "sh", "-ec", WRAPPER) for name, line in modes.items()]
    for instance in instances:
        instance.wait_for("registered")
    return instances


def check_changes(box: Sandbox, node: Node, instances: list[Process]) -> None:
    def all_run(word: str) -> bool:
        states = [[line for line in it.log().splitlines() if " settings " in line][-1] for it in instances]
        return all(it.output().endswith(f" 500 {word}\n") for it in instances) and all("running" in it for it in states)

    script = f"until read -t 0.05; do {CURL} api/a; echo; done"
    caller = box.start("web", "skein", "run", "web", "--isolate", "--", "bash", "-ec", script, stdin=subprocess.PIPE)
    caller.wait_for("one")
    apply(node, "two")
    eventually("all restart, and keep their limit on open files", lambda: all_run("two"))
    apply(node, "crash")
    eventually("one falls back after a crash", lambda: any(it.log().count("registered") == 3 for it in instances))
    apply(node, "three")
    eventually("all take the next version", lambda: all_run("three"))
    check_equal("starts with the bad version", sum(it.output().count("crash") for it in instances), 1)
    caller.communicate("\n", TIMEOUT_SECONDS)
    confirm(caller.returncode == 0 and "three" in caller.output(), "no call fails")

    apply(node, "four")
    eventually("another change begins", lambda: any("four" in it.output() for it in instances))
    node.stop()
    node.start()
    eventually("it continues after a restart of the node", lambda: all_run("four"))


def check_directories(box: Sandbox, instances: list[Process]) -> None:
    directories = [Path(it.output().split()[0]) for it in instances]
    access = {(it.owner(), it.stat().st_mode & 0o777) for it in directories}
    check_equal("the owner and mode of the directories", access, {("nobody", 0o700)})
    instances[-1].stop(signal.SIGKILL)
    for instance in instances[:-1]:
        instance.stop()
    check_equal("the directories that are left", [it for it in directories if it.exists()], directories[-1:])
    box.skein("run", "api", "--user=nobody", "--", "true")
    confirm(not directories[-1].exists(), "the next command removes the files of a killed one")


def check_signals(box: Sandbox, node: Node, shell: str, *flags: str) -> None:
    def configure(word: str, *wait: str) -> None:
        files = json.dumps({"conf": NGINX.replace("WORD", word)})
        node.apply(f"{{ kind: Settings, name: www, files: {files}, on_change: {{ signal: HUP }} }}", *wait)

    node.apply("{ kind: Service, name: www, user: nobody }")
    configure("one", "--wait")
    script = f"{shell} -c 'nginx -e stderr -c $SKEIN_SETTINGS_DIR/conf; true'; true"
    run = ("skein", "run", "www", "--port=8001", "--user=nobody", "--stop-signal=QUIT", "--stop-timeout=1h", *flags)
    instance = box.start(f"www-{shell}", *run, "--", shell, "-c", script)
    instance.wait_for("registered")
    configure("two")
    call = ("run", "web", "--isolate", "--", *CURL.split(), "www")
    eventually(f"nginx reloads behind two {shell} scripts", lambda: box.skein(*call) == "two")
    instance.stop()
    received = [it for it in re.findall(r"\((SIG\w+)\) received", instance.log()) if it not in ("SIGCHLD", "SIGIO")]
    check_equal("the signals to all of its processes", received, ["SIGHUP", "SIGQUIT"])


def check_grpc(box: Sandbox, node: Node) -> None:
    node.apply("{ kind: Service, name: rpc }\n---\n{ kind: Settings, name: rpc, env: { WORD: one } }")
    run = ("skein", "run", "rpc", "--port=8002", "--drain-timeout=1h", "--stop-timeout=1h")
    server = box.start("rpc", *run, "--", sys.executable, "-c", GRPC_SERVER)
    server.wait_for("registered")
    call = ("skein", "run", "web", "--isolate", "--", sys.executable, "-c", GRPC_CLIENT)
    eventually("a gRPC call's error names the setting", lambda: "protocol: grpc" in box.attempt(*call).stderr)

    node.apply("{ kind: Service, name: rpc, protocol: grpc }")
    client = box.start("rpc-client", *call, stdin=subprocess.PIPE)
    server.wait_for("uploading")
    server.wait_for("working")
    node.apply("{ kind: Settings, name: rpc, env: { WORD: two } }")
    eventually("the only instance restarts despite its streams", lambda: "started two" in server.output())
    client.wait_for("ended")
    confirm("done" in client.output() and "worked\nstopping" in server.output(), "a unary call finishes first")
    confirm("OK" not in client.output(), "the streams end with an error")


def main() -> None:
    with sandbox(isolated=True) as box:
        Bridge(box)
        box.run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
        node = LoopbackNode(box, "n1", "10.88.0.254", "--workers=1").start("init").wait_until_ready()
        node.printed_token()
        node.apply(CONFIG)
        apply(node, "one")
        instances = start_instances(box)
        check_changes(box, node, instances)
        check_directories(box, instances)
        check_signals(box, node, "dash")
        check_signals(box, node, "bash", "--isolate")
        check_grpc(box, node)


if __name__ == "__main__":
    main()
