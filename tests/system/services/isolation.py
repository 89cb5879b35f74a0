#!/usr/bin/env python3
# tier: ci
# area: services
# summary: `skein run --isolate`: privileges, resolvers, a company proxy, the manual's unit, short commands and SIGKILL
# needs: root ip nft unshare nsenter setpriv curl nginx=deb:nginx nscd=deb:nscd
# takes: 1m
"""Runs isolated commands on one machine, which has a private /etc, and a neighbour outside the mesh."""

import configparser
import contextlib
import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

from harness.checks import TIMEOUT_SECONDS, check, check_equal, confirm, eventually, passed, skip_part, until
from harness.machines import Bridge, Machine
from harness.manual import code_blocks
from harness.nodes import LoopbackNode, Node
from harness.resolver import start_resolver
from harness.sandbox import Sandbox, sandbox
from harness.upstreams import Upstream

IP = "10.88.0.254"
# The second is in the search domain, and is named like a Service.
HOSTS = {"outside.test": IP, "site.example.test": IP}
UID = 4242
CURL = "curl --disable --silent --show-error --fail --max-time 60"
PLAIN_USER = ("setpriv", "--reuid=api", "--regid=api", "--clear-groups")
# CAP_NET_ADMIN, CAP_NET_RAW, CAP_SYS_PTRACE and CAP_SYS_ADMIN.
DROPPED = 1 << 12 | 1 << 13 | 1 << 19 | 1 << 21
SYS_ADMIN = 1 << 21

CONFIG = """
{ kind: Service, name: web }
---
{ kind: Service, name: api, user: api }
---
{ kind: Service, name: site, ports: [80, { name: admin, port: 9000 }], instance_wait: 60s }
---
{ kind: Service, name: sink, protocol: tcp, ports: [2003], instance_wait: 60s }
"""
ETC = {
    "passwd": f"root:x:0:0::/:/bin/sh\napi:x:{UID}:{UID}::/home/api:/bin/sh\n",
    "group": f"root:x:0:\napi:x:{UID}:\nstaff:x:50:api\n",
    "hosts": "127.0.0.1 localhost\n",
    "nsswitch.conf": "hosts: files dns\n",
    "resolv.conf": "nameserver 127.0.0.53\nsearch example.test\n",
    "nscd.conf": "enable-cache hosts yes\n",
}
NGINX = """
daemon off; user api; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    server { listen 80; return 200 site; }
    server { listen 127.0.0.1:9001; return 200 $remote_addr; }
}
"""
# Prints the number of bytes of each connection.
SINK = """
import socket
listener = socket.create_server(("", 2003))
print("listening", flush=True)
while True:
    with listener.accept()[0] as connection, connection.makefile("rb") as stream:
        print(len(stream.read()), flush=True)
"""
# Feeds systemd's watchdog, and serves its directory.
API_SERVER = """
import os, runpy, socket
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"WATCHDOG=1", os.environ["NOTIFY_SOCKET"].replace("@", "\\0"))
runpy.run_module("http.server", run_name="__main__")
"""
PYTHON = "/usr/bin/python3"


def isolated(service: str, script: str, *flags: str) -> tuple[str, ...]:
    return ("skein", "run", service, "--isolate", *flags, "--", "bash", "-ec", script)


def with_ambient(capabilities: str) -> tuple[str, ...]:
    """Starts a command as systemd does with `User=api` and `AmbientCapabilities=`."""
    added = ",".join(capabilities.lower().replace("cap_", "+").split())
    return (*PLAIN_USER, f"--inh-caps={added}", f"--ambient-caps={added}")


def replace_system_files(box: Sandbox) -> Path:
    """Returns the directory that this check sees as /etc."""
    etc = box.home / "etc"
    shutil.copytree("/etc/alternatives", etc / "alternatives", symlinks=True)
    shutil.copy("/etc/ld.so.cache", etc)
    for name, text in ETC.items():
        (etc / name).write_text(text)
    box.run("mount", "--bind", etc, "/etc")
    box.run("mount", "-t", "tmpfs", "tmpfs", "/run")
    # As under systemd, so that a mount would leak from a careless command.
    box.run("mount", "--make-rshared", "/")
    return etc


def machine_state(box: Sandbox) -> str:
    return box.run("sh", "-ec", "ls /proc/sys/net/ipv4/conf; ip -4 route; nft list ruleset; cat /proc/mounts")


def processes() -> set[str]:
    """Those of this check's PID namespace, without zombies."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if "(zombie)" not in (process / "status").read_text():
                found.add(process.name)
    return found


def mounter_of(holder: int) -> str:
    children = " ".join(path.read_text() for path in Path(f"/proc/{holder}").glob("task/*/children"))
    (pid,) = (pid for pid in children.split() if Path("/proc", pid, "comm").read_text() == "skein-mounter\n")
    return pid


def check_root_server(box: Sandbox, neighbour: Machine) -> None:
    nginx = f"nginx -e stderr -p {box.home} -c {box.write('nginx.conf', NGINX)}"
    flags = ("--port=80", "--port=admin=9001", "--name=first")
    # After its first success, the probe starts no more processes.
    flags += (f"--probe-command={CURL} localhost", "--probe-interval=1h")
    site = box.start("site", *isolated("site", f"echo $SKEIN_INSTANCE_HOST; exec {nginx}", *flags))
    site.wait_for("registered")
    call = isolated("web", f"{CURL} site site:9000 {site.output().strip()}")
    eventually("nginx switches user, and serves two ports", lambda: box.run(*call) == "site240.0.0.6site")
    pid = (box.home / "nginx.pid").read_text().strip()
    confirm(Path("/proc", pid, "comm").read_text() == "nginx\n", "its pid file holds on the machine")
    for host, address in (box, "127.0.0.1"), (box, IP), (neighbour, IP):
        check_equal(f"curl {address} on {host.name}", host.attempt(*CURL.split(), address).returncode, 7)
    passed("neither a local user nor another machine reaches it")

    changes = ["nft flush ruleset", "ip link set lo down", "echo 1 > /proc/sys/net/ipv4/ip_forward"]
    changes += ["nsenter --net=/proc/$PPID/ns/net true", "umount /proc/sys/net", "echo >> /etc/hosts"]
    script = "; ".join(f"if {change}; then echo '{change}'; fi" for change in changes)
    check_equal("what a root command may do", box.run(*isolated("web", script)), "")
    passed("a root command cannot change or leave its network")


def ways_to_start(box: Sandbox, script: str) -> dict[str, tuple[str, ...]]:
    modes = {
        "root": isolated("web", script),
        "--user": isolated("api", f'test "$HOME $(id -Gn)" = "/home/api api staff"; {script}', "--user=api"),
        "ambient capabilities": (*with_ambient("CAP_SYS_ADMIN CAP_NET_ADMIN CAP_NET_RAW"), *isolated("api", script)),
    }
    if box.attempt(*PLAIN_USER, "unshare", "--map-root-user", "--net", "true").returncode == 0:
        modes["a plain user"] = (*PLAIN_USER, "env", f"PATH={box.home}/bin:/usr/bin:/bin", *isolated("api", script))
    else:
        skip_part("a plain user: this machine does not allow user namespaces")
    return modes


def check_privileges(box: Sandbox) -> None:
    """Also kills each `skein run`, whose command has a grandchild in another session that ignores SIGTERM."""
    script = f"{CURL} site outside.test:8080; id -u; trap '' TERM; (setsid sleep 600 &); echo started; sleep 600"
    before, holders = processes(), []
    for mode, command in ways_to_start(box, script).items():
        earlier = processes()
        holders.append(holder := box.start(f"holder{len(holders)}", *command))
        holder.wait_for("started")
        uid, forbidden = (0, DROPPED) if mode == "root" else (UID, ~0)
        check_equal(f"the output as {mode}", holder.output(), f"siteoutside{uid}\nstarted\n")
        mounter = mounter_of(holder.pid)
        kept = Path("/proc", mounter, "status").read_text()
        for line in f"CapPrm:\t{SYS_ADMIN:016x}", f"CapInh:\t{0:016x}", "NoNewPrivs:\t1":
            check(line in kept, f"{mode}: the mounter lacks {line!r}: {kept}")
        # Root owns the files of a process that is not dumpable.
        check_equal("the owner of the mounter's memory", Path("/proc", mounter, "mem").stat().st_uid, 0)
        for pid in processes() - earlier - {mounter}:
            for thread in Path("/proc", pid).glob("task/*/status"):
                status = dict(line.split(":", 1) for line in thread.read_text().splitlines())
                is_dropped = not (int(status["CapPrm"], 16) | int(status["CapInh"], 16)) & forbidden
                check(is_dropped and status["Uid"].split() == [str(uid)] * 4, f"{mode}: privileged: {status}")
        passed(f"{mode}: calls work, and only the mounter keeps a privilege")
    for holder in holders:
        holder.stop(signal.SIGKILL)
    eventually("no process is left after SIGKILL", lambda: processes() <= before)

    refused = box.attempt("setpriv", "--bounding-set=-sys_admin", *isolated("web", "true"))
    confirm(refused.returncode == 1 and "CAP_SYS_ADMIN" in refused.stderr, "a missing capability is named")


def check_replaced_files(box: Sandbox, etc: Path) -> None:
    def replace(name: str, text: str) -> None:
        box.write("replacement", text).replace(etc / name)
        (etc / name).chmod(0o644)

    def expect(name: str, ending: str) -> None:
        for mode, holder in holders.items():
            path = f"/proc/{holder.output().split()[0]}/root/etc/{name}"
            until(f"{mode}: {name} ends with {ending!r}", lambda path=path: Path(path).read_text().endswith(ending))

    def search(domain: str, write=replace, name: str = "resolv.conf") -> None:
        write(name, f"nameserver 127.0.0.53\nsearch {domain}\n")
        expect("resolv.conf", f"\nsearch default.skein {domain}\n")

    def overwrite(name: str, text: str) -> None:
        (etc / name).write_text(text)

    script = f"echo $$ started; read; cat /etc/added; test ! -w /etc/resolv.conf; {CURL} site outside.test:8080"
    holders = {}
    for mode, command in ways_to_start(box, script).items():
        holders[mode] = box.start(f"reader{len(holders)}", *command, stdin=subprocess.PIPE)
        holders[mode].wait_for("started")
    resolv_conf = etc / "resolv.conf"
    search("replaced.test")
    search("short.test", overwrite)
    resolv_conf.rename(etc / "backup")
    search("vpn.test")
    (etc / "backup").replace(resolv_conf)
    search("restored.test", overwrite)
    resolv_conf.unlink()
    # Once this shows, the mounters have seen that resolv.conf is missing.
    replace("nsswitch.conf", "hosts: resolve myhostname\n")
    expect("nsswitch.conf", "hosts: files dns myhostname\n")
    search("created.test", overwrite)
    (etc / "link").symlink_to("manager/resolv.conf")
    (etc / "link").replace(resolv_conf)
    replace("hosts", f"{IP} added\n")
    expect("hosts", f"240.0.0.2 {socket.gethostname()}\n{IP} added\n")
    (etc / "manager").mkdir()
    for domain in "linked.test", "target.test":
        search(domain, name="manager/resolv.conf")
    search("example.test")
    replace("added", "new")
    os.kill(int(mounter_of(holders["root"].pid)), signal.SIGKILL)
    holders["root"].wait_for("skein-mounter has ended")
    for mode, holder in holders.items():
        print(file=holder.stdin, flush=True)
        check_equal(mode, (holder.wait(TIMEOUT_SECONDS), holder.output().split()[-1]), (0, "newsiteoutside"))
        check(mode == "root" or "skein-mounter" not in holder.log(), f"{mode}: {holder.log()}")
    passed("names keep their meaning when the resolver's files change, and a killed mounter is reported")
    for name in "hosts", "nsswitch.conf":
        replace(name, ETC[name])
    box.run(*isolated("web", "test ! -L /etc/passwd; touch /etc/created; mv /etc/created /etc/renamed"))
    confirm((etc / "renamed").exists(), "a root command creates and renames entries in the machine's /etc")


def check_resolvers(box: Sandbox, etc: Path) -> None:
    def resolve(situation: str) -> None:
        script = f"{CURL} site site.skein outside.test:8080; getent hosts $HOSTNAME"
        check_equal(situation, box.run(*isolated("web", script)).split()[0], "sitesiteoutside240.0.0.2")
        passed(f"services, outside hosts and the host name resolve with {situation}")

    (etc / "nsswitch.conf").write_text("hosts: files [NOTFOUND=return] resolve [!UNAVAIL=return] dns\n")
    resolve("a stub resolver, and a source that ends the search")
    (etc / "nsswitch.conf").write_text(ETC["nsswitch.conf"])
    script = f"echo started; read; {CURL} site.skein outside.test:8080"
    running = box.start("running", *isolated("web", script), stdin=subprocess.PIPE)
    running.wait_for("started")
    start_resolver(IP, HOSTS)
    box.write("resolv.conf", f"nameserver {IP}\n").replace(etc / "resolv.conf")
    print(file=running.stdin, flush=True)
    running.wait_for("siteoutside")
    passed("names still resolve after the machine has changed its DNS server")
    (etc / "resolv.conf").unlink()
    resolve("no resolv.conf")
    os.mkdir("/run/nscd")
    nscd = box.start("nscd", "nscd", "--foreground")
    until("nscd listens", Path("/run/nscd/socket").exists)
    resolve("nscd")
    nscd.kill()


def check_company_proxy(box: Sandbox) -> None:
    confirm("_proxy=" not in box.run(*isolated("web", "env")).lower(), "no proxy variable is set")
    proxy = {"http_proxy": f"http://{Upstream('proxy', IP).address}"}
    call = isolated("web", f"{CURL} outside.test:8080 site site.skein site.default site.default.svc.cluster.local")
    check_equal("behind a proxy", box.run(*call, env=proxy), "proxy" + "site" * 4)
    passed("a company proxy gets the requests for outside hosts, and no others")


def check_host_ports(box: Sandbox, node: Node) -> None:
    node.apply("{ kind: Service, name: closed, egress: [] }", "--wait")
    for family, ip in (socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1"):
        with socket.create_server((ip, 25), family=family) as smtp, socket.socket(family, socket.SOCK_DGRAM) as statsd:
            statsd.bind((ip, 8125))
            for server in smtp, statsd:
                server.settimeout(TIMEOUT_SECONDS)
            script = f"exec 3<> /dev/udp/{ip}/8125; echo ping >&3; head -n1 <&3 > /dev/tcp/{ip}/25; echo last >&3"
            sender = box.start("sender", *isolated("closed", script, "--host-port=25", "--host-port=8125/udp"))
            statsd.sendto(b"pong\n", statsd.recvfrom(99)[1])
            check_equal("the exit code", sender.wait(TIMEOUT_SECONDS), 0)
            with smtp.accept()[0] as connection:
                check_equal(f"what reached {ip}", (connection.recv(99), statsd.recv(99)), (b"pong\n", b"last\n"))
    passed("host ports carry TCP and UDP, also just before an exit")

    proxy, in_range = Upstream("proxy"), Upstream("other", "127.77.0.1")
    script = f"for to in {proxy.address} {in_range.address} localhost:25; do {CURL} $to || echo $?; done"
    flags = f"--host-port={proxy.port}/udp", f"--host-port={in_range.port}", "--host-port=25"
    check_equal("curl's exit codes", box.run(*isolated("web", script, *flags)).split(), ["7"] * 3)
    passed("another protocol, the node's address and a closed port are refused")

    env, flag = {"http_proxy": f"http://{proxy.address}"}, f"--host-port {proxy.port}"
    confirm(flag in box.attempt(*isolated("web", "true"), env=env).stderr, "a loopback proxy's warning names the flag")
    done = box.attempt(*isolated("web", f"{CURL} outside.test", *flag.split()), env=env)
    check_equal("the output with that flag", (done.stdout, done.stderr), ("proxy", ""))


def check_unit(box: Sandbox) -> None:
    """Stands in for systemd."""
    server = f"{PYTHON} {box.write('api_server.py', API_SERVER)}"
    blocks = code_blocks("services/isolation.md", {"/usr/bin/skein": "skein", "/usr/local/bin/api-server": server})
    unit = configparser.ConfigParser()
    unit.read_string(next(block for block in blocks if "[Install]" in block))
    settings = unit["Service"]
    command = (*with_ambient(settings["AmbientCapabilities"]), *settings["ExecStart"].split())
    for address in "/run/notify", "@notify":
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.settimeout(TIMEOUT_SECONDS)
            manager.bind(address.replace("@", "\0"))
            os.chmod("/run/notify", 0o666)
            api = box.start("api", *command, env={"NOTIFY_SOCKET": address})
            check_equal("notifications", {manager.recv(99).strip() for _ in range(2)}, {b"WATCHDOG=1", b"READY=1"})
            until("api responds", lambda: box.run(*isolated("web", f"{CURL} api/api_server.py")) == API_SERVER)
            check_equal("the exit status", api.stop(), -signal.SIGTERM)
    passed("the manual's unit starts, notifies and stops")


def check_start_script(box: Sandbox) -> None:
    """The script ends at once, and its server takes longer to save than it would get after SIGKILL."""
    server = "trap 'sleep 2; echo saved; exit' TERM; echo started; sleep 600 & wait"
    script = box.start("script", *isolated("web", f"({server}); true"))
    script.wait_for("started")
    script.stop()
    confirm("saved" in script.output(), "a server behind a start script has time to stop")


def check_revocation(box: Sandbox, node: Node) -> None:
    node.apply("{ kind: Service, name: job }", "--wait")
    script = f"{CURL} site; read; while {CURL} site; (( $? != 56 )); do :; done; echo reset"
    job = box.start("job", *isolated("job", script), stdin=subprocess.PIPE)
    job.wait_for("site")
    node.apply("{ kind: Service, name: job, nodes: [elsewhere] }", "--wait")
    job.wait_for("may not run")
    print(file=job.stdin, flush=True)
    job.wait_for("reset")
    passed("the calls of a command that is no longer permitted are reset")


def check_short_commands(box: Sandbox, node: Node, neighbour: Machine) -> None:
    service = box.start("sink", "skein", "run", "sink", "--isolate", "--port=2003", "--", PYTHON, "-c", SINK)
    outside = neighbour.start("sink", PYTHON, "-c", SINK)
    service.wait_for("registered")
    outside.wait_for("listening")
    send_one_byte = isolated("web", "echo > /dev/tcp/sink/2003")
    until("sink receives calls", lambda: box.attempt(*send_one_byte) and "1" in service.output())
    for host, sink in ("sink", service), (neighbour.address, outside):
        send = f"> /dev/tcp/{host}/2003"
        script = f"head -c 3000000 /dev/zero {send}; for n in {{1..20}}; do echo line {send}; done; exit 42"
        done = box.attempt(*isolated("web", script))
        check_equal("the exit code and the messages", (done.returncode, done.stderr), (42, ""))
        sink.wait_for("3000000")
        eventually(f"all that was sent reaches {host}", lambda sink=sink: sink.output().split().count("5") == 20)

    script = "getent hosts sink; read; printf 1234567 > /dev/tcp/sink/2003; echo sent"
    sender = box.start("sender", *isolated("web", script, "--drain-timeout=2m"), stdin=subprocess.PIPE)
    sender.wait_for("240.")
    node.stop()
    print(file=sender.stdin, flush=True)
    sender.wait_for("sent")
    late = box.start("late", *isolated("web", f"{CURL} site", "--start-timeout=2m"))
    node.start()
    eventually("so does what was sent while the node was down", lambda: "7" in service.output().split())
    confirm((late.wait(TIMEOUT_SECONDS), late.output()) == (0, "site"), "a command waits for a node that is down")


def main() -> None:
    with sandbox(isolated=True) as box:
        neighbour = Machine(Bridge(box), 2)
        etc = replace_system_files(box)
        start_resolver("127.0.0.53", HOSTS)
        start_resolver("127.0.0.1", HOSTS)
        Upstream("outside", IP, 8080)
        node = LoopbackNode(box, "n1", IP, "--workers=1").start("init").wait_until_ready()
        node.printed_token()
        node.apply(CONFIG)
        before = machine_state(box)
        check_root_server(box, neighbour)
        check_privileges(box)
        check_company_proxy(box)
        check_host_ports(box, node)
        check_unit(box)
        check_start_script(box)
        check_revocation(box, node)
        check_short_commands(box, node, neighbour)
        check_replaced_files(box, etc)
        check_resolvers(box, etc)
        confirm(machine_state(box) == before, "the machine's interfaces, routes, rules and mounts are unchanged")


if __name__ == "__main__":
    main()
