//! Finds out why the store is unavailable, and chooses the remedy.
//!
//! An error does not show that: a timeout may come from a wrong address or from a lost quorum. So
//! the servers are asked for their own view, which needs no quorum.

use std::time::Duration;

use control_api::MESSAGE_BYTES_MAX;
use control_api::v1::mesh_client::MeshClient;
use control_api::v1::{ConfigState, NodeStatus, Role, StatusRequest, StatusResponse};
use futures_util::future::join_all;
use mesh_report::quorum::{QuorumLoss, Voter};
use store_client::outage::{Reach, reach};
use store_client::{CallChannel, Client};
use tokio::time::{Instant, sleep};

use crate::error::{CommandError, ErrorKind};
use crate::output::Output;

/// The limit for each request of a diagnosis.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a diagnosis waits for a leader while one may still be elected.
const ELECTION_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const LOCAL_READS: &str = "`skein get --local` still reads";

/// The servers that a command knows.
pub trait Servers: Sync {
    /// The client for all of them.
    fn store(&self) -> &Client;
    /// Their client addresses.
    fn endpoints(&self) -> &[String];
    /// A client for one address, with the command's credentials.
    fn client_for(&self, endpoint: &str) -> Result<Client, CommandError>;
}

/// The state of the store after a call has failed.
#[derive(Debug)]
enum Diagnosis {
    /// Neither the endpoints nor the quorum explain the error.
    Responding,
    Unreachable,
    /// Most voters are running, but have no leader.
    NoLeader,
    NoQuorum(QuorumLoss),
    /// There is no leader, and the caller cannot read the status: a password needs a quorum.
    NoStatus,
}

/// If `error` is due to an unavailable store, adds the cause and the remedy. Its kind stays. Returns
/// whether the cause is that no endpoint responds.
pub async fn explain(store: &Client, error: &mut CommandError) -> bool {
    explain_with(store, None, error).await
}

/// Like [`explain`], but also tells the servers that are cut off from those that are down.
pub async fn explain_in(servers: &dyn Servers, error: &mut CommandError) -> bool {
    explain_with(servers.store(), Some(servers), error).await
}

async fn explain_with(
    store: &Client,
    servers: Option<&dyn Servers>,
    error: &mut CommandError,
) -> bool {
    if !matches!(
        error.kind,
        ErrorKind::Unreachable | ErrorKind::OutcomeUnknown
    ) {
        return false;
    }
    let diagnosis = Box::pin(diagnose(store, servers)).await;
    error.message = diagnosis.describe(error);
    matches!(diagnosis, Diagnosis::Unreachable)
}

/// Reports a lost quorum, for a command that succeeds without one.
pub async fn note_loss(servers: &dyn Servers, output: &mut Output<'_>) {
    let Some(status) = status(servers.store()).await else {
        return;
    };
    let loss = Box::pin(confirmed_loss(servers, &status)).await;
    if let Some(loss) = loss.filter(QuorumLoss::lacks_majority) {
        output.note(&summary(&loss));
    }
}

/// `None` if the node that reported `status` has a quorum, or does not know the voters.
pub fn loss_in(status: &StatusResponse) -> Option<QuorumLoss> {
    if control_api::is_from_removed_server(status) {
        return Some(QuorumLoss::of_removed(&status.answered_by));
    }
    // A server without its log has no role any more.
    let votes = |node: &&NodeStatus| {
        matches!(node.role(), Role::Leader | Role::Follower | Role::Candidate)
            || control_api::has_lost_log(node)
    };
    let voters = status.nodes.iter().filter(votes).map(|voter| Voter {
        name: &voter.name,
        is_down: voter.state() == ConfigState::Down,
        has_lost_log: control_api::has_lost_log(voter),
    });
    let loss = QuorumLoss::new(voters);
    (!status.has_quorum && loss != QuorumLoss::default()).then_some(loss)
}

/// Like [`loss_in`], but first asks every endpoint, and each voter that seems to be down.
/// A server without a quorum cannot know which of them are only cut off from it.
pub async fn confirmed_loss(servers: &dyn Servers, status: &StatusResponse) -> Option<QuorumLoss> {
    let mut loss = loss_in(status)?;
    let is_lost = |it: &&NodeStatus| it.state() == ConfigState::Down && it.role() != Role::Agent;
    let lost = Vec::from_iter(status.nodes.iter().filter(is_lost));
    if lost.is_empty() {
        return Some(loss);
    }
    let known = servers.endpoints();
    let advertised = lost
        .iter()
        .filter_map(|it| Some(&it.addresses.as_ref()?.client));
    let further = advertised.filter(|it| !known.iter().any(|known| known.ends_with(it.as_str())));
    let asked = known.iter().chain(further).map(|it| ask(servers, it));
    for response in join_all(asked).await.into_iter().flatten() {
        // Another node, or one of another mesh, may have taken the address.
        let is_sender = |node: &NodeStatus| {
            let is_same = |it: &NodeStatus| it.id == node.id && it.state() != ConfigState::Down;
            node.name == response.answered_by && response.nodes.iter().any(is_same)
        };
        if response.mesh_id == status.mesh_id && lost.iter().any(|it| is_sender(it)) {
            loss.mark_cut_off(
                &status.answered_by,
                &response.answered_by,
                response.has_quorum,
            );
        }
    }
    Some(loss)
}

async fn ask(servers: &dyn Servers, endpoint: &str) -> Option<StatusResponse> {
    let client = servers.client_for(endpoint).ok()?;
    // A call would retry a refused connection until its deadline.
    if Box::pin(reach(&client, REQUEST_TIMEOUT)).await == Reach::Unreachable {
        return None;
    }
    Box::pin(status(&client)).await
}

/// The cause and the remedies, on one line.
pub fn summary(loss: &QuorumLoss) -> String {
    format!("{loss}; {}; {LOCAL_READS}", loss.remedy())
}

async fn diagnose(store: &Client, servers: Option<&dyn Servers>) -> Diagnosis {
    let deadline = Instant::now() + ELECTION_WAIT;
    let mut leaderless = None;
    loop {
        match reach(store, REQUEST_TIMEOUT).await {
            Reach::Responding => return Diagnosis::Responding,
            Reach::Unreachable => return Diagnosis::Unreachable,
            Reach::Leaderless => {}
        }
        if let Some(diagnosis) = leaderless.filter(|_| Instant::now() >= deadline) {
            return diagnosis;
        }
        leaderless = Some(match status(store).await {
            // The server lags, which the probe also reports as a missing leader.
            Some(status) if status.has_quorum => return Diagnosis::Responding,
            Some(status) => match loss_in(&status) {
                Some(loss) if loss.lacks_majority() => {
                    let confirmed = match servers {
                        Some(servers) => confirmed_loss(servers, &status).await,
                        None => None,
                    };
                    return Diagnosis::NoQuorum(confirmed.unwrap_or(loss));
                }
                _ => Diagnosis::NoLeader,
            },
            None => Diagnosis::NoStatus,
        });
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn status(store: &Client) -> Option<StatusResponse> {
    let call = |channel: CallChannel| async move {
        let mut mesh = MeshClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(mesh.status(StatusRequest {}).await?.into_inner())
    };
    store.with_deadline(REQUEST_TIMEOUT).read(call).await.ok()
}

impl Diagnosis {
    fn describe(&self, error: &CommandError) -> String {
        // What matters most comes first. A local read is no way to learn an outcome.
        let is_unknown = error.kind == ErrorKind::OutcomeUnknown;
        match self {
            Self::Responding => error.to_string(),
            Self::Unreachable if is_unknown => error.to_string(),
            Self::Unreachable => {
                format!("{error}; check --endpoints, and that a node is running there")
            }
            Self::NoLeader => format!(
                "{error}; the servers have no leader that reaches a quorum: see `skein status`, \
                 and run `skein doctor` if this lasts longer than an election"
            ),
            Self::NoQuorum(loss) if is_unknown => format!("{error}; {loss}; {}", loss.remedy()),
            Self::NoQuorum(loss) => format!("{loss} ({error}); {}; {LOCAL_READS}", loss.remedy()),
            Self::NoStatus => format!(
                "{error}; no quorum: `skein status` on a server shows why, and names the servers \
                 that are down"
            ),
        }
    }
}
