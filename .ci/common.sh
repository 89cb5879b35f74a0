# Sourced by .ci/run and .ci/long, from the repository's root.
export CARGO_TERM_COLOR=never
# A test that lacks a program fails instead of skipping itself.
export CI=true
# Everything that is skipped adds a line here, and the last line of the run names it.
export SKEIN_SKIPPED=$PWD/target/skipped.txt
mkdir -p target
: >"$SKEIN_SKIPPED"

current_step=start
step() { current_step=$1; printf '\n== %s (%s)\n' "$1" "$(date -u +%H:%M:%S)"; }
skip() { echo "$1" | tee -a "$SKEIN_SKIPPED"; }

conclude() {
  local verdict=passed skipped
  (($1 == 0)) || verdict="FAILED in: $current_step"
  skipped=$(paste -s -d '|' "$SKEIN_SKIPPED" | sed 's/|/; /g')
  printf '\n== %s, after %d minutes. Skipped: %s\n' "$verdict" $((SECONDS / 60)) "${skipped:-nothing}"
}
trap 'conclude $?' EXIT
trap 'exit 130' INT TERM
