//! Disks that lose what was not synced, are slow, or fail once.
//!
//! Owns what these faults do. What a disk keeps is decided in `disk`.

use std::time::Duration;

use tokio::time::sleep;

use super::{Remedy, names};
use crate::cluster::Mesh;
use crate::disk::Trouble;
use crate::nemesis::schedule::Fault;

/// How late syncs are just before the power goes.
const LATE: Duration = Duration::from_millis(300);

/// Begins a fault of disks; says what it is and what ends it.
pub(super) async fn strike(
    fault: Fault,
    struck: Vec<usize>,
    mesh: &mut Mesh,
) -> anyhow::Result<(String, Remedy)> {
    let whose = names(&struck, mesh);
    match fault {
        Fault::Disk { trouble, loss, .. } => {
            for &at in &struck {
                mesh.nodes[at].trouble(trouble)?;
            }
            Ok(match trouble {
                Trouble::Slow(by) => (format!("fsync {by:?} late {whose}"), Remedy::Quick(struck)),
                Trouble::Sync(_) => (format!("fsync fails {whose}"), Remedy::Power(struck, loss)),
                Trouble::Write(_) | Trouble::Full(_) => {
                    (format!("write fails {whose}"), Remedy::Power(struck, loss))
                }
            })
        }
        Fault::Power { loss, .. } => {
            // Much is on its way to the disks then: what was acknowledged too early is surely among it.
            for &at in &struck {
                mesh.nodes[at].trouble(Trouble::Slow(LATE))?;
            }
            sleep(2 * LATE).await;
            for &at in &struck {
                mesh.lose_power(at, loss)?;
            }
            Ok((format!("power {whose}"), Remedy::Start(struck)))
        }
        _ => {
            for &at in &struck {
                // One that never had anything to serve ends where it cannot write.
                if !mesh.nodes[at].has_joined().await {
                    let what = format!("{whose} had not joined the others yet");
                    return Ok((what, Remedy::Missed));
                }
            }
            for &at in &struck {
                mesh.nodes[at].fill_disk()?;
            }
            Ok((format!("disk full {whose}"), Remedy::Room(struck)))
        }
    }
}
