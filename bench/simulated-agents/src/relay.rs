//! A simulated agent's relay stream to one server.

use std::time::Duration;

use control_api::agent::relay_client::RelayClient;
use control_api::agent::{AgentUpdate, Interest, Node};
use mesh_link::Session;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// As on a real agent, an acknowledgement waits this long, and a further time for each cell number.
const STATE_DELAY: Duration = Duration::from_millis(100);
const STATE_DELAY_PER_CELL: Duration = Duration::from_millis(2);

/// What an agent reports to all servers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) revision: u64,
    cell: u64,
    /// The store revision of its assignment.
    assigned_at: i64,
    incarnation: u64,
}

/// Follows assignments and acknowledges revisions until the stream ends.
pub(crate) async fn exchange(
    session: Session,
    identity: &str,
    progress: &watch::Sender<Progress>,
    is_source: bool,
) -> Result<(), Status> {
    let (updates, outgoing) = mpsc::channel(1);
    let response = RelayClient::new(session)
        .exchange(ReceiverStream::new(outgoing))
        .await?;
    let mut incoming = response.into_inner();
    let receive = async {
        while let Some(update) = incoming.message().await? {
            let Some(assignment) = update.assignment else {
                continue;
            };
            progress.send_if_modified(|it| {
                let is_new = assignment.revision > it.assigned_at && assignment.cell != it.cell;
                if is_new {
                    (it.cell, it.assigned_at) = (assignment.cell, assignment.revision);
                    it.incarnation += 1;
                }
                is_new
            });
        }
        Ok(())
    };
    tokio::select! {
        ended = receive => ended,
        ended = send(&updates, identity, progress.subscribe(), is_source) => ended.map_err(|_| Status::cancelled("the stream is closed")),
    }
}

async fn send(
    updates: &mpsc::Sender<AgentUpdate>,
    identity: &str,
    mut progress: watch::Receiver<Progress>,
    is_source: bool,
) -> anyhow::Result<()> {
    let mut sent_incarnation = None;
    loop {
        let current = *progress.borrow_and_update();
        let is_new = sent_incarnation.replace(current.incarnation) != Some(current.incarnation);
        let listener =
            json!({"name": "Listener default/web", "bind": "0.0.0.0:8080", "state": "listening"});
        let state =
            json!({"config_revision": current.revision, "listeners": [listener], "workers": 2});
        let update = AgentUpdate {
            node: is_new.then(|| Node {
                identity: identity.to_owned(),
                generation: 1,
                incarnation: current.incarnation,
                cell: current.cell,
                has_left: false,
            }),
            state: state.to_string(),
            interest: is_new.then_some(Interest {
                is_source,
                has_limits: false,
            }),
            ..AgentUpdate::default()
        };
        updates.send(update).await?;
        progress.changed().await?;
        tokio::time::sleep(STATE_DELAY + STATE_DELAY_PER_CELL * current.cell as u32).await;
    }
}
