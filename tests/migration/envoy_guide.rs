//! Runs the commands of `docs/migrate-from-envoy.md`.

#[test]
fn every_command_of_the_envoy_guide_works() {
    crate::tutorial::follow(include_str!("../../docs/migrate-from-envoy.md"), 3);
}
