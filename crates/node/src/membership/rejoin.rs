//! The return of a node whose log is damaged: as a new member of its mesh, with the data of the others.
//!
//! Owns the question whether the others go on without what this node had promised, and the exchange of its data
//! directory; and how a store gets that of the one before it in this process. Traffic flows meanwhile (see `traffic`).

use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use store_disk::{DataDir, OpenError, StagingError};
use store_server::JoinError;

use crate::runtime::RunError;
use crate::runtime::parts::Parts;
use crate::state::store::StoreState;

/// The pause between two questions.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long what used the data directory may take to end.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two looks at whether it has.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Whether there are others who may have what this node lost.
pub(crate) fn has_peers(parts: &Parts) -> bool {
    parts.data.mesh().is_some() && (parts.knew_peers || !parts.options.join.is_empty())
}

/// Returns once this node can begin anew: a leader that a majority follows has it among its members, and so all that
/// was acknowledged, and what its data directory is to hold then is on the disk. For ever if this node was removed.
/// What is in the way is told, after `fault`.
pub(crate) async fn wait_until_possible(parts: &Parts, error: &str) {
    let Some(mesh) = parts.data.mesh() else {
        return std::future::pending().await;
    };
    let (tls, me) = (parts.certificates.dialer(), parts.own_member());
    loop {
        let peers = parts.mesh.peers().borrow().clone();
        let through = peers
            .alive()
            .filter_map(|peer| peer.metadata.identity.peer());
        let through: Vec<String> = through.map(|address| address.to_string()).collect();
        match store_server::request_rejoin(tls.as_ref(), &through, &me, mesh).await {
            Ok(_) => match prepare(parts).await {
                Ok(()) => return,
                Err(reason) => tell(parts, format!("{error}; this cannot be prepared: {reason}")),
            },
            Err(JoinError::Removed(reason)) => {
                tracing::error!(fault = %reason, "removed from the mesh");
                tell(parts, reason);
                return std::future::pending().await;
            }
            Err(JoinError::Refused(reason)) => {
                tell(parts, format!("{error}; the mesh refuses it: {reason}"))
            }
            Err(reason @ JoinError::Unavailable(_)) => {
                tracing::debug!(why = %reason, "no majority answers yet")
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// What this node says of its store from now on.
fn tell(parts: &Parts, error: String) {
    parts.store.send_if_modified(|state| {
        let is_news = !matches!(state, StoreState::Failed(known) if **known == *error);
        *state = StoreState::Failed(error.into());
        is_news
    });
}

async fn prepare(parts: &Parts) -> Result<(), RunError> {
    let data = parts.data.clone();
    blocking(move || data.prepare_new_identity()).await
}

async fn blocking(
    work: impl FnOnce() -> Result<(), StagingError> + Send + 'static,
) -> Result<(), RunError> {
    let done = tokio::task::spawn_blocking(work).await;
    Ok(done.map_err(std::io::Error::other)??)
}

/// Puts in place what was prepared. What was in the data directory is kept in a folder there.
pub(crate) async fn begin_anew(path: &Path) -> Result<(), RunError> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let keep = format!("damaged-{}", since.unwrap_or_default().as_secs());
    let data = open(path).await?;
    let dir = keep.clone();
    blocking(move || data.replace(&dir)).await?;
    tracing::warn!(
        kept = %path.join(keep).display(),
        "the damaged log was put aside, and this node joins its mesh anew; remove that folder when all is well"
    );
    Ok(())
}

/// Waits until nobody in this process has the data directory open.
pub(crate) async fn let_go(path: &Path) -> Result<(), RunError> {
    drop(open(path).await?);
    Ok(())
}

/// What had the directory open in this process ends a moment after everybody who used it.
async fn open(path: &Path) -> Result<DataDir, OpenError> {
    let until = Instant::now() + UNLOCK_TIMEOUT;
    loop {
        match DataDir::open(path) {
            Err(OpenError::InUse { .. }) if Instant::now() < until => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            opened => return opened,
        }
    }
}
