//! The `rotate` fault: starts a rotation of the CA or the gossip key, which then proceeds under the
//! faults that follow.

use super::Recovery;
use crate::cluster::Cluster;
use crate::nemesis::schedule::Rotation;

/// Starts the rotation, and returns its description.
pub(super) async fn start(rotation: Rotation, cluster: &Cluster) -> (String, Recovery) {
    let command: &[&str] = match rotation {
        Rotation::Ca => &["ca", "rotate"],
        Rotation::CaNow => &["ca", "rotate", "--now"],
        Rotation::GossipKey => &["gossip", "rotate-key"],
    };
    let description = command.join(" ");
    match cluster.administer(command).await {
        Ok(_) => (description, Recovery::None),
        Err(error) => (format!("{description} ({error:#})"), Recovery::Skipped),
    }
}
