//! Skips the revisions that reverted servers may have issued, so that fencing tokens keep rising.
//!
//! Any member may request a skip. Its target comes from the clock, so the last skip also shows when
//! it happened, and apply drops the requests that it covers.

use std::time::{Duration, SystemTime};

use lifecycle::Shutdown;
use model::Version;
use store_mvcc::{Caller, Command, Image, TxnOp};
use store_raft::{Store, SuspectedLoss, revision_after_loss, revision_at};
use tonic::Status;

use crate::limits::Limits;
use crate::request::deadline::LeaderDeadline;
use crate::write::Writer;

/// How often a member checks for a suspected loss.
const INTERVAL: Duration = Duration::from_millis(100);
/// An agent's claim cannot be verified, so it causes no skip for this long after another.
const CLAIM_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

async fn submit_skip(writer: &Writer, limits: &Limits, skip: TxnOp) -> Result<(), Status> {
    let deadline = LeaderDeadline::internal(limits);
    let outcome = writer
        .submit(&Caller::Internal, Command::Txn(skip), deadline)
        .await?;
    tracing::warn!(
        revision = outcome.revision,
        "a revert may have lost writes; their revisions are skipped"
    );
    Ok(())
}

/// Requests a skip for an agent that claims to have seen a lost history up to revision `seen`.
pub(crate) async fn skip_for_agent(
    writer: &Writer,
    limits: &Limits,
    seen: i64,
    now: SystemTime,
) -> Result<(), Status> {
    match skip_for_claim(&writer.local_image(), seen, now) {
        Some(skip) => submit_skip(writer, limits, skip).await,
        None => Ok(()),
    }
}

/// Requests a skip for each loss that this member suspects. Runs until shutdown.
pub(crate) async fn run(store: Store, writer: Writer, limits: Limits, mut shutdown: Shutdown) {
    tokio::select! {
        biased;
        () = shutdown.requested() => {}
        () = follow_suspicions(&store, &writer, &limits) => {}
    }
}

async fn follow_suspicions(store: &Store, writer: &Writer, limits: &Limits) {
    let mut handled = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let loss = store.suspected_loss();
        let Some(loss) = loss.filter(|it| Some(it.noticed) != handled) else {
            continue;
        };
        let Some(skip) = skip_for_loss(&store.image(), loss) else {
            continue;
        };
        match submit_skip(writer, limits, skip).await {
            Ok(()) => handled = Some(loss.noticed),
            Err(error) => tracing::debug!(%error, "failed to skip revisions; retrying"),
        }
    }
}

fn skip_for_loss(image: &Image, loss: SuspectedLoss) -> Option<TxnOp> {
    // A skip that is ahead of this clock may have happened at any time.
    let covered_from = match image.last_skip() >= revision_at(loss.now) {
        true => image.last_skip().saturating_add(1),
        false => revision_at(loss.noticed).max(1),
    };
    skip_unless_covered(image, covered_from, loss.now)
}

fn skip_for_claim(image: &Image, seen: i64, now: SystemTime) -> Option<TxnOp> {
    let recent = revision_at(now.checked_sub(CLAIM_INTERVAL)?);
    if image.last_revert().is_some_and(|it| it >= recent) {
        return None;
    }
    // Of concurrent claims, only the first applies.
    let covered_from = seen.min(image.last_skip()).saturating_add(1);
    skip_unless_covered(image, covered_from, now)
}

fn skip_unless_covered(image: &Image, covered_from: i64, now: SystemTime) -> Option<TxnOp> {
    // The leader does not hold back internal writes, and old rules apply a skip as a plain write.
    (image.cluster_version() >= Version::FLOOR && image.last_skip() < covered_from)
        .then(|| TxnOp::skip(revision_after_loss(image.revision(), now), covered_from))
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Machine, Proposal, SetVersionOp};

    use super::*;

    fn at(hours: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000 + hours * 3600)
    }

    /// A store after an agent claimed the highest revision at hour 1.
    fn skipped() -> Image {
        let mut machine = Machine::new();
        assert_eq!(skip_for_claim(&machine.image(), i64::MAX, at(1)), None);
        let upgrade = Command::SetClusterVersion(SetVersionOp {
            version: Version::FLOOR,
            downgrade: false,
        });
        machine.apply(&Proposal::internal(upgrade)).result.unwrap();
        let skip = skip_for_claim(&machine.image(), i64::MAX, at(1)).unwrap();
        machine
            .apply(&Proposal::internal(Command::Txn(skip)))
            .result
            .unwrap();
        machine.image()
    }

    #[test]
    fn an_agent_chooses_neither_the_target_nor_the_rate_of_skips() {
        let image = skipped();
        assert_eq!(image.revision(), revision_at(at(1)));
        assert_eq!(skip_for_claim(&image, i64::MAX, at(24)), None);
        assert_eq!(skip_for_claim(&image, 237, at(26)), None);
        assert!(skip_for_claim(&image, image.revision() + 1, at(26)).is_some());
    }

    #[test]
    fn a_skip_covers_the_losses_that_were_noticed_before_it() {
        let skip = |noticed, now| skip_for_loss(&skipped(), SuspectedLoss { noticed, now });
        assert_eq!(skip(at(0), at(3)), None);
        assert!(skip(at(2), at(3)).is_some());
        assert!(skip(at(0), at(0)).is_some(), "the clock is behind");
    }
}
