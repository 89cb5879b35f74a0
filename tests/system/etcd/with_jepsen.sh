#!/usr/bin/env bash
# part-of: jepsen-short jepsen-long jepsen-planted liveness-short liveness-long
#
# Runs the jepsen binary that lies beside the binary under test, or else the debug one, and reports the faults that it skips.
set -euo pipefail
jepsen=$(dirname "$SKEIN")/jepsen
[[ -x $jepsen ]] || jepsen=${CARGO_TARGET_DIR:-target}/debug/jepsen
[[ -x $jepsen ]] || { echo "FAILED: $jepsen does not exist; run cargo build --workspace" >&2; exit 1; }
# Inside its PID namespace, the default directory is the same for all runs that start in one second.
[[ " $*" == *' --out'* ]] || set -- "$@" --out "jepsen-results/$(date +%s)-$$"
"$jepsen" "$@" --program "$SKEIN" | while IFS= read -r line; do
  printf '%s\n' "$line"
  [[ $line != 'skipped: '* ]] || echo "${line#skipped: }" >>"$SKEIN_SKIPPED"
done
