#!/usr/bin/env bash
# tier: ci
# area: services operations
# summary: The Rust tests that check more as root than as an ordinary user
# needs: root cargo
# takes: 90s
# timeout: 40m
set -euo pipefail
tests=(
  # They bind the proxy port and the keys port below 1024.
  addresses::the_proxy_port_is_privileged_if_it_can_be_and_never_moves
  services::keys::a_service_on_a_server_reaches_its_keys_and_nothing_else
  # They give a file to another user or group.
  run::settings::directory::tests::a_group_can_read_even_a_directory_that_was_made_again
  store::render::a_file_follows_keys_and_endpoints_and_survives_errors
  # It is refused only as root.
  services::run::root_takes_no_settings_from_a_team_unless_it_says_which
  # It runs a command as another user.
  services::settings_restarts::instances_restart_one_at_a_time_through_crashes_and_outages
)
results=$(mktemp)
trap 'rm "$results"' EXIT
# --workspace selects the same features as the full test run, so nothing is rebuilt.
cargo test --workspace --locked --tests --no-fail-fast -- --exact "${tests[@]}" | tee "$results"
for name in "${tests[@]}"; do
  grep -qF "test $name ... ok" "$results" || { echo "$name did not run" >&2; exit 1; }
done
