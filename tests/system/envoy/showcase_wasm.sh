#!/usr/bin/env bash
# tier: long
# area: proxy
# summary: The example plugin's committed module is what its source builds to
# needs: cargo
set -euo pipefail
if ! [[ -d $(rustc --print target-libdir --target wasm32-unknown-unknown) ]]; then
  echo 'needs the Rust target wasm32-unknown-unknown' >>"$SKEIN_SKIPPED"
  exit 77
fi
plugin=config-examples/plugins/showcase
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
cp -r "$plugin"/{Cargo.toml,Cargo.lock,build,src} "$copy"
"$copy/build"
# The module names its compiler in the standard library's paths. Another compiler produces other bytes.
compiler=$(grep -aoE 'rustc/[0-9a-f]{40}' "$plugin/showcase.wasm" | sed -n '1s|rustc/||p')
if [[ $(rustc -vV) != *"$compiler"* ]]; then
  echo "the comparison with the committed module needs rustc ${compiler:0:9}" >>"$SKEIN_SKIPPED"
elif ! cmp "$plugin/showcase.wasm" "$copy/showcase.wasm"; then
  echo "FAILED: the module differs from its source; run $plugin/build, and commit the module" >&2
  exit 1
fi
