//! The order of the clients that wait to start a roll-out. Admission does not enforce it.
//!
//! A client holds its position with a lease, so one that dies loses it. The queue is a record rather
//! than a lock, because a team's user may write no keys outside its namespace.

use node_base::state::records::{self, Change};
use store_mvcc::Image;
use tonic::Status;

const KEY: &str = "rollout/queue";
/// Further clients are refused.
const WAITING_MAX: usize = 256;

/// The number of clients ahead of `lease`, and the change that appends it if it is new.
///
/// # Errors
/// The queue is full, or the lease has expired. Queueing again would let an older change overwrite
/// a newer one.
pub fn join(image: &Image, lease: i64) -> Result<(usize, Option<Change>), Status> {
    let refused = |cause: &str| {
        Status::failed_precondition(format!(
            "skein: {cause}; nothing was changed, run the newest change again"
        ))
    };
    if image.lease(lease).is_none() {
        return Err(refused("this command stalled, and lost its queue position"));
    }
    let record = records::get(image, KEY);
    let revision = record.as_ref().map_or(0, |it| it.revision);
    let mut queue: Vec<i64> = record.and_then(|it| it.decode()).unwrap_or_default();
    queue.retain(|id| image.lease(*id).is_some());
    if let Some(ahead) = queue.iter().position(|id| *id == lease) {
        return Ok((ahead, None));
    }
    let ahead = queue.len();
    if ahead >= WAITING_MAX {
        return Err(refused(&format!("{ahead} changes are already queued")));
    }
    queue.push(lease);
    let change = Change::new().expect(KEY, revision).put(KEY, &queue, None);
    Ok((ahead, Some(change)))
}
