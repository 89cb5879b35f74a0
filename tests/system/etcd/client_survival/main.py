#!/usr/bin/env python3
# tier: long
# area: store
# summary: Long-running Rust, Go, Node and Python programs and Skein's commands survive failures, compared with etcd
# needs: root ip unshare nsenter openssl curl etcd etcdctl strace=apt:strace node node:etcd3=npm:etcd3@1.1
# needs: /usr/bin/go=apt:golang-go /usr/share/gocode/src/go.etcd.io/etcd/clientv3=apt:golang-etcd-server-dev
# needs: python:grpc python-package:etcd3=pip:etcd3==0.12.*
# takes: 7m
# timeout: 25m
# alone: a client that gets no CPU loses its lease
"""Runs the same clients through the same faults on Skein and on etcd. README.md describes the verdict."""

import argparse
from concurrent.futures import ThreadPoolExecutor

import clients
import phases
import verdict
from harness.checks import check, passed, skip_part
from harness.machines import Bridge
from harness.sandbox import sandbox
from observer import Observer
from service import Service
from stores import Etcd, Skein

CHOICES = {"stores": ["skein", "etcd"], "clients": [*clients.WORKERS, "http"], "phases": list(phases.PHASES)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, choices in CHOICES.items():
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices, help="default: all")
    parser.add_argument("--etcd", default="etcd", metavar="PATH", help="an absolute path; default: etcd on the PATH")
    options = parser.parse_args()
    with sandbox(isolated=True) as box:
        for name, choices in CHOICES.items():
            if omitted := [it for it in choices if it not in getattr(options, name)]:
                skip_part(f"--{name} leaves out {', '.join(omitted)}")
        commands = {name: clients.prepare(box, name) for name in options.clients if name != "http"}
        bridge = Bridge(box)
        stores = [Skein(bridge, "skein") if it == "skein" else Etcd(bridge, options.etcd) for it in options.stores]
        box.replace_file("/etc/hosts", "".join(f"{ip} {name}\n" for it in stores for name, ip in it.names.items()))
        services = {it.name: Service(it) for it in stores if isinstance(it, Skein) and "http" in options.clients}
        observers = {it.name: Observer(it, commands, services.get(it.name)) for it in stores}
        pool = ThreadPoolExecutor()
        runs = [pool.submit(phases.run, it, options.phases) for it in observers.values()]
        problems = [problem for it in runs if (problem := it.result())]
        verdict.print_tables(list(observers.values()))
        check(not problems, "; ".join(problems))
        problems += verdict.problems({name: it.losses for name, it in observers.items()})
        check(not problems, "\n  ".join(["the clients did not survive:", *problems]))
        if "skein" in observers and set(commands) & set(clients.OWN):
            passed("Skein's own clients lose nothing")
        if services:
            passed("the manual's programs end with the right config")
        if len(observers) == 2 and set(commands) - set(clients.OWN):
            passed("no other client fares worse than on etcd")


if __name__ == "__main__":
    main()
