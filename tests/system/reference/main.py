#!/usr/bin/env python3
# tier: ci
# area: store proxy tls services changes operations
# summary: All features together under steady clients, through restarts, failures, a rotation, a roll-out and a restore
# needs: root ip nft unshare nsenter node etcdctl redis-server redis-cli node:etcd3=npm:etcd3@1.1
# needs: python:redis=pip:redis==8.* patronictl=pip:patroni[etcd3]==4.1.* python:psycopg2=pip:psycopg2-binary==2.*
# needs: cc openssl pebble named python:aioquic=pip:aioquic==1.*
# takes: 4m
# timeout: 15m
# alone: its steady clients overload a debug build that gets less than a core
"""Runs the reference deployment. README.md describes it."""

import argparse

import by_hand
import soak
import steps
from deployment import Deployment
from harness.checks import check
from harness.sandbox import sandbox
from judge import Judge


def main() -> None:
    all_steps = steps.one_round()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", action="store_true", help="leave it running after the set-up and any --steps")
    plan = parser.add_mutually_exclusive_group()
    plan.add_argument("--steps", nargs="+", choices=all_steps, metavar="STEP", help="run only these of: %(choices)s")
    plan.add_argument(
        "--soak", nargs="?", type=float, const=30, metavar="MINUTES", help="repeat for 30 minutes, and fail on a leak"
    )
    options = parser.parse_args()
    by_hand.remember_outer_pid()
    with sandbox(isolated=True) as box:
        deployment = Deployment(box)
        judge = Judge(deployment)
        steps.run({"set-up": steps.set_up}, deployment, judge)
        if options.soak is not None:
            soak.run(deployment, judge, options.soak)
        else:
            for name in options.steps or ([] if options.keep else all_steps):
                steps.run({name: all_steps[name]}, deployment, judge)
        if options.keep:
            by_hand.keep_running(deployment)
        check(not judge.problems, "\n  ".join(["the reference deployment has problems:", *judge.problems]))


if __name__ == "__main__":
    main()
