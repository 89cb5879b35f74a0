//! Runs the commands of `docs/migrate/istio.md`.

#[test]
fn every_command_of_the_guide_works() {
    crate::tutorial::follow(include_str!("../../../docs/migrate/istio.md"), 2);
}
