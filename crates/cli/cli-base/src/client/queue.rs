//! Changing the config while another team's roll-out is active.

use std::time::Duration;

use control_api::change::ActiveRequest;
use control_api::{MUST_WAIT, v1};
use store_client::ClientError;
use tonic::Code;

use crate::client::changes::command_error;
use crate::client::history::namespaces;
use crate::client::session::Session;
use crate::error::CommandError;
use crate::output::Output;

/// Shorter than the interval of a command that follows its roll-out, so that a waiting change
/// usually precedes that team's next one.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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
        let Some(cause) = cause.filter(|it| it.starts_with(MUST_WAIT)) else {
            return Err(refusal);
        };
        output.note(&format!(
            "{cause}; waiting (nothing is changed if you interrupt this)"
        ));
        match end_of_rollout(session).await {
            // The next attempt outlasts an election, or reports the outage.
            Ok(()) | Err(ClientError::Unavailable { .. }) => {}
            Err(ClientError::Answered {
                code: Code::Unimplemented,
                ..
            }) => return Err(refusal),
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
