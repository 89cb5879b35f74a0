//! Changing the config while another roll-out is active.

use std::time::{Duration, Instant};

use control_api::change::{ActiveRequest, HistoryRequest, Origin, Version};
use control_api::{QUEUE_KEY, v1};
use model::reason::Reason;
use store_api::etcdserverpb::LeaseGrantRequest;
use store_client::ClientError;
use tonic::{Request, Status};

use crate::client::changes::command_error;
use crate::client::history::{self, namespaces};
use crate::client::session::Session;
use crate::error::{CommandError, ErrorKind};
use crate::output::Output;

/// Shorter than the interval of a command that follows its roll-out, so that a waiting change
/// usually precedes that team's next one.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a command that has died keeps its queue position.
const QUEUE_TTL_SECS: i64 = 15;
/// How long a queued command waits for a server to respond.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// How long each command ahead may take to start its roll-out, before it is passed.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The newest versions in which a queued command looks for an urgent change.
const VERSIONS_MAX: u32 = 100;

/// Calls `send` once no roll-out is active, and the commands that queued earlier have finished.
pub async fn in_order<T>(
    session: &Session,
    output: &mut Output<'_>,
    send: impl AsyncFn() -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let queued_at = newest(session, 1).await?.first().map_or(0, |it| it.number);
    let store = session.store();
    let grant = LeaseGrantRequest {
        ttl: QUEUE_TTL_SECS,
        id: 0,
    };
    let lease = store.lease_grant(grant).await?.id;
    let keep = async {
        store.keep_lease(lease).await;
        // A write must not be cancelled, and the next poll reports the loss.
        std::future::pending().await
    };
    let sending = async {
        loop {
            first_in_queue(session, output, lease).await?;
            check_not_overruled(session, queued_at).await?;
            let sent = when_free(session, output, &send).await;
            // A command that does not queue may have started a roll-out in between.
            let is_refused = matches!(&sent, Err(it) if it.kind == ErrorKind::Refused);
            if !is_refused
                || !position(session, lease)
                    .await
                    .is_ok_and(|it| it.active != 0)
            {
                return sent;
            }
        }
    };
    let sent = tokio::select! {
        sent = Box::pin(sending) => sent,
        never = keep => never,
    };
    // Otherwise it expires.
    let _ = store.lease_revoke(lease).await;
    sent
}

async fn newest(session: &Session, limit: u32) -> Result<Vec<Version>, CommandError> {
    let request = HistoryRequest { limit };
    Ok(history::versions(session, request).await?.versions)
}

/// An urgent fix, a rollback or an abort ends the active roll-out, and a change that was queued
/// before it would undo it at once.
async fn check_not_overruled(session: &Session, queued_at: u64) -> Result<(), CommandError> {
    let versions = newest(session, VERSIONS_MAX).await?;
    let is_urgent = |it: &&Version| {
        it.number > queued_at && matches!(it.origin(), Origin::AllNow | Origin::Rollback)
    };
    let Some(Version { number, .. }) = versions.iter().find(is_urgent) else {
        return Ok(());
    };
    let message = format!(
        "nothing was changed: version {number} was an urgent change or a rollback while this one was \
         queued; see `skein config show {number}`, and run this again if it should still be applied"
    );
    Err(CommandError::new(ErrorKind::Refused, message))
}

/// What a queued command waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Position {
    /// The version of the active roll-out, or 0.
    active: u64,
    /// The commands ahead.
    ahead: u32,
}

async fn position(session: &Session, lease: i64) -> Result<Position, ClientError> {
    let call = |channel| async move {
        let mut request = Request::new(ActiveRequest {});
        request.metadata_mut().insert(QUEUE_KEY, lease.into());
        let response = namespaces(channel).contend(request).await?;
        let ahead = response.metadata().get(QUEUE_KEY);
        let ahead = ahead.and_then(|value| value.to_str().ok()?.parse().ok());
        Ok(Position {
            active: response.get_ref().version,
            ahead: ahead.ok_or_else(|| Status::unimplemented("it keeps no queue"))?,
        })
    };
    session.store().read(call).await
}

async fn first_in_queue(
    session: &Session,
    output: &mut Output<'_>,
    lease: i64,
) -> Result<(), CommandError> {
    let (mut known, mut since) = (None, Instant::now());
    loop {
        let now = match position(session, lease).await {
            // The lease outlasts an outage, and so does the position.
            Err(ClientError::Unavailable { .. })
                if known.is_some() || since.elapsed() < OUTAGE_MAX =>
            {
                None
            }
            result => Some(result.map_err(command_error)?),
        };
        let has_moved = std::mem::replace(&mut known, now) != now;
        if has_moved {
            since = Instant::now();
        }
        let line = match now {
            Some(Position { active: 0, ahead }) if since.elapsed() >= START_TIMEOUT * ahead => {
                return Ok(());
            }
            Some(Position { active, ahead }) => {
                let queued = format!("queued at position {}", ahead + 1);
                match active {
                    0 => queued,
                    _ => format!("{queued}, behind the roll-out of version {active}"),
                }
            }
            None => "waiting for a server that has a quorum".to_owned(),
        };
        if has_moved {
            output.step(&line);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Calls `send`, and again after each roll-out that the change must wait for.
pub async fn when_free<T>(
    session: &Session,
    output: &mut Output<'_>,
    send: impl AsyncFn() -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    loop {
        let refusal = match send().await {
            Ok(sent) => return Ok(sent),
            Err(refusal) => refusal,
        };
        let cause = refusal.diagnostics.first().map(|it| &it.text);
        let Some(cause) = cause.filter(|_| refusal.reason == Some(Reason::RolloutActive)) else {
            return Err(refusal);
        };
        output.note(&format!(
            "{cause}; waiting (nothing is changed if you interrupt this)"
        ));
        match end_of_rollout(session).await {
            // The next attempt outlasts an election, or reports the outage.
            Ok(()) | Err(ClientError::Unavailable { .. }) => {}
            Err(error) => return Err(command_error(error)),
        }
    }
}

async fn end_of_rollout(session: &Session) -> Result<(), ClientError> {
    let call = |channel| async move {
        let response = namespaces(channel).contend(ActiveRequest {}).await?;
        Ok(response.into_inner().version)
    };
    let mut awaited = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let active = session.store().read(call).await?;
        if active == 0 || *awaited.get_or_insert(active) != active {
            return Ok(());
        }
    }
}

/// The status in which every node that runs `version` has at least that revision. If it overtook a
/// roll-out, the nodes outside the stages report one less.
pub async fn status_for(
    session: &Session,
    version: u64,
) -> Result<v1::StatusResponse, CommandError> {
    let mut status = session.status().await?;
    let is_one_behind = |node: &v1::NodeStatus| node.config_revision + 1 == version;
    if !status.nodes.iter().any(is_one_behind) {
        return Ok(status);
    }
    // Stages only grow, so a node that is outside them now was so when it reported.
    let call = |channel| async move {
        let response = namespaces(channel).active(ActiveRequest {}).await?;
        Ok(response.into_inner())
    };
    let active = session.store().read(call).await.unwrap_or_default();
    if active.staged && active.version < version {
        for node in &mut status.nodes {
            if is_one_behind(node) && !active.staged_nodes.contains(&node.name) {
                node.config_revision = version;
            }
        }
    }
    Ok(status)
}
