#!/usr/bin/env bash
# tier: long
# area: compat
# summary: The recorded meshes of all releases still work
# needs: root ip unshare nsenter curl openssl faketime
# takes: 2m
exec "$(dirname "$0")/stored_mesh.py" --all "$@"
