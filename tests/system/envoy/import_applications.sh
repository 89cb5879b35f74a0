#!/usr/bin/env bash
# tier: long
# area: imports
# summary: 85 % of the nginx configs that applications ship import with exit code 0
# needs: ip unshare
exec "$(dirname "$0")/import_corpus.py" --applications "$@"
