//! Disk faults: power loss, slow or failing syncs and writes, and a full disk.

use std::time::Duration;

use tokio::time::sleep;

use super::{Recovery, names};
use crate::cluster::Cluster;
use crate::disk::DiskFault;
use crate::nemesis::schedule::Fault;

/// The sync delay just before a power loss.
const SYNC_DELAY: Duration = Duration::from_millis(300);

/// Injects a disk fault, and returns its description and how to heal it.
pub(super) async fn inject(
    fault: Fault,
    targets: Vec<usize>,
    cluster: &mut Cluster,
) -> anyhow::Result<(String, Recovery)> {
    let node_names = names(&targets, cluster);
    match fault {
        Fault::Disk {
            disk_fault, loss, ..
        } => {
            for &index in &targets {
                cluster.nodes[index].inject_disk_fault(disk_fault)?;
            }
            Ok(match disk_fault {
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
            // Slow syncs widen the window in which a prematurely acknowledged write is lost.
            for &index in &targets {
                cluster.nodes[index].inject_disk_fault(DiskFault::Slow(SYNC_DELAY))?;
            }
            sleep(2 * SYNC_DELAY).await;
            for &index in &targets {
                cluster.lose_power(index, loss)?;
            }
            Ok((format!("power {node_names}"), Recovery::Start(targets)))
        }
        _ => {
            for &index in &targets {
                // A node that has never had anything to serve exits if it cannot write.
                if !cluster.has_joined(index).await {
                    let description = format!("{node_names} had not joined the cluster yet");
                    return Ok((description, Recovery::Skipped));
                }
            }
            for &index in &targets {
                cluster.nodes[index].fill_disk()?;
            }
            Ok((
                format!("disk full {node_names}"),
                Recovery::FreeSpace(targets),
            ))
        }
    }
}
