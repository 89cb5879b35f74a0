#!/usr/bin/env bash
# tier: long
# area: operations
# summary: The reference deployment for 30 minutes, without a leak of memory, descriptors or threads
# needs: root ip nft unshare nsenter node etcdctl redis-server redis-cli node:etcd3=npm:etcd3@1.1
# needs: python:redis=pip:redis==8.* patronictl=pip:patroni[etcd3]==4.1.* python:psycopg2=pip:psycopg2-binary==2.*
# needs: openssl pebble named python:aioquic=pip:aioquic==1.*
# takes: 35m
# timeout: 45m
# alone: its steady clients overload a debug build that gets less than a core
exec "$(dirname "$0")/main.py" --soak "$@"
