//! Disks that lose what was not synced, are slow, or fail once.
//!
//! Owns what these faults do. What a disk keeps is decided in `disk`.

use std::time::Duration;

use tokio::time::sleep;

use super::{Recovery, names};
use crate::cluster::Cluster;
use crate::disk::DiskFault;
use crate::nemesis::schedule::Fault;

/// How late syncs are just before the power goes.
const SYNC_DELAY: Duration = Duration::from_millis(300);

/// Begins a fault of disks; says what it is and what ends it.
pub(super) async fn inject(
    fault: Fault,
    targets: Vec<usize>,
    mesh: &mut Cluster,
) -> anyhow::Result<(String, Recovery)> {
    let node_names = names(&targets, mesh);
    match fault {
        Fault::Disk { trouble, loss, .. } => {
            for &at in &targets {
                mesh.nodes[at].inject_disk_fault(trouble)?;
            }
            Ok(match trouble {
                DiskFault::Slow(by) => (
                    format!("fsync {by:?} late {node_names}"),
                    Recovery::RestoreSync(targets),
                ),
                DiskFault::Sync(_) => (
                    format!("fsync fails {node_names}"),
                    Recovery::Power(targets, loss),
                ),
                DiskFault::Write(_) | DiskFault::Full(_) => (
                    format!("write fails {node_names}"),
                    Recovery::Power(targets, loss),
                ),
            })
        }
        Fault::Power { loss, .. } => {
            // Much is on its way to the disks then: what was acknowledged too early is surely among it.
            for &at in &targets {
                mesh.nodes[at].inject_disk_fault(DiskFault::Slow(SYNC_DELAY))?;
            }
            sleep(2 * SYNC_DELAY).await;
            for &at in &targets {
                mesh.lose_power(at, loss)?;
            }
            Ok((format!("power {node_names}"), Recovery::Start(targets)))
        }
        _ => {
            for &at in &targets {
                // One that never had anything to serve ends where it cannot write.
                if !mesh.nodes[at].has_joined().await {
                    let what = format!("{node_names} had not joined the others yet");
                    return Ok((what, Recovery::Skipped));
                }
            }
            for &at in &targets {
                mesh.nodes[at].fill_disk()?;
            }
            Ok((
                format!("disk full {node_names}"),
                Recovery::FreeSpace(targets),
            ))
        }
    }
}
