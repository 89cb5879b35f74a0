//! Runs the commands of `docs/migrate/envoy.md`.

#[test]
fn every_command_of_the_envoy_guide_works() {
    crate::tutorial::follow(include_str!("../../../docs/migrate/envoy.md"), 3);
}
