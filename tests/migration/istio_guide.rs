//! Runs the commands of `docs/migrate-from-istio.md`.

#[test]
fn every_command_of_the_guide_works() {
    crate::tutorial::follow(include_str!("../../docs/migrate-from-istio.md"), 2);
}
