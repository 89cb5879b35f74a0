#!/usr/bin/env bash
# tier: ci
# area: operations
# summary: The manual builds into a site that has every page, and no broken link or anchor
# needs: mdbook=conda:mdbook=0.5 lychee=conda:lychee=0.23
# takes: 15s
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
status=0

mdbook build docs --dest-dir "$work/site" 2>&1 | tee "$work/log"
# mdBook only warns of a <placeholder> outside backticks, which a browser hides.
if grep -qE 'WARN|ERROR' "$work/log"; then
  echo "mdBook reported the problems above"
  status=1
fi

while read -r page; do
  index=SUMMARY.md link=$page
  if [[ $page == internals/* ]]; then
    index=internals/README.md link=${page#internals/}
  fi
  if [[ $page != "$index" ]] && ! grep -qF "]($link)" "docs/$index"; then
    echo "docs/$page is missing from docs/$index"
    status=1
  elif [[ ! -f $work/site/${page%.md}.html ]]; then
    echo "docs/$page is missing from the site"
    status=1
  fi
done < <(find docs -name '*.md' ! -name SUMMARY.md -printf '%P\n')

if grep -n '](internals/' docs/SUMMARY.md; then
  echo "the internals are not part of the manual; list them in docs/internals/README.md instead"
  status=1
fi

lychee --offline --include-fragments --no-progress --index-files index.html --root-dir "$work/site" \
  "$work/site/**/*.html" || status=1
exit "$status"
