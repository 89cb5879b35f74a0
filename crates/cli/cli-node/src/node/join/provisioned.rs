//! Joining with a token from `skein provision`: waits for the mesh, or founds it.

use std::collections::BTreeSet;
use std::time::Duration;

use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use futures_util::future::join_all;
use lifecycle::supervisor;
use mesh_identity::client::{self, RollCall};
use mesh_identity::{FoundingPlan, Provisioning, Token, unix_now};
use model::{Host, HostPort};
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::attempt;
use crate::node::flags::Node;
use crate::node::preflight;

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a server looks for its mesh before each roll call, for each address.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Every node calls a silent server at least once a second.
const LISTEN_TIME: Duration = Duration::from_secs(3);
/// The number of different reasons for waiting that are reported.
const REASONS_MAX: usize = 100;

/// Prints each reason for waiting once, and keeps the latest in the service manager's status.
struct Waiting<'a, 'b> {
    output: &'a mut Output<'b>,
    reported: BTreeSet<String>,
}

impl Waiting<'_, '_> {
    async fn because(&mut self, reason: String) {
        let line = format!("waiting for the mesh: {reason}");
        supervisor::status(&line);
        if self.reported.len() < REASONS_MAX && !self.reported.contains(&reason) {
            self.output.note(&line);
            self.reported.insert(reason);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Sets the data directory up, and returns the host that the node advertises.
pub(super) async fn join(
    node: &Node,
    token: &Token,
    timeout: Duration,
    output: &mut Output<'_>,
) -> Result<Host, CommandError> {
    // The other machines may boot long after the service manager's start timeout.
    let host =
        supervisor::extend_start(Box::pin(join_or_found(node, token, timeout, output))).await?;
    supervisor::status("starting");
    Ok(host)
}

async fn join_or_found(
    node: &Node,
    token: &Token,
    timeout: Duration,
    output: &mut Output<'_>,
) -> Result<Host, CommandError> {
    let mut waiting = Waiting {
        output,
        reported: BTreeSet::new(),
    };
    let dir = node.credentials_dir();
    // A key is left by an earlier attempt, which has seen the mesh.
    if let Some(Provisioning::Found(plan)) = &token.provisioning
        && !dir.key_file().exists()
        && Box::pin(is_founder(node, token, plan, &mut waiting)).await?
    {
        let host = attempt::host(node, &token.servers);
        let options = node.clone().resolve_new(&host)?.options;
        let founded = node_trust::identity::founding::found_planned_mesh(&options, plan);
        founded.map_err(|error| CommandError::failed(error.to_string()))?;
        return Ok(host);
    }
    loop {
        match attempt::join(node, token, &dir, timeout).await {
            Err(error)
                if matches!(
                    error.kind,
                    ErrorKind::Unreachable | ErrorKind::OutcomeUnknown
                ) =>
            {
                waiting.because(error.message).await;
            }
            result => return result,
        }
    }
}

/// Takes part in the roll call until the mesh exists, or this server is to found it.
async fn is_founder(
    node: &Node,
    token: &Token,
    plan: &FoundingPlan,
    waiting: &mut Waiting<'_, '_>,
) -> Result<bool, CommandError> {
    let host = attempt::host(node, &token.servers);
    let addresses = node.clone().resolve_new(&host)?.options.addresses;
    preflight::check_common_ports(&addresses)?;
    preflight::check_store_ports(&addresses)?;
    let roll_call = RollCall::new(token);
    let mut responders = Vec::new();
    for listener in preflight::listen(&addresses.client) {
        let listener = listener
            .set_nonblocking(true)
            .and_then(|()| TcpListener::from_std(listener));
        let listener =
            listener.map_err(|error| CommandError::failed(format!("--client-addr: {error}")))?;
        responders.push(roll_call.serve(listener));
    }
    let search_time = SEARCH_TIMEOUT * (attempt::servers(node, token).len() as u32 + 1);
    let mut enrollment = attempt::enrollment(node, token, search_time)?;
    let decide = async {
        while let Err(error @ client::Error::Unreachable(_)) = enrollment.check(None, None).await {
            let obstacle = match unix_now() < plan.expires_at {
                true => match roll_call.take().await {
                    Ok(()) => other_nodes(&addresses.gossip.listen[0]).await,
                    Err(obstacle) => Some(obstacle),
                },
                false => Some(format!(
                    "the token could found a new mesh only until {}; if all servers are lost, run \
                     `skein snapshot restore` on one",
                    tls::date(plan.expires_at)
                )),
            };
            let Some(obstacle) = obstacle else {
                return true;
            };
            waiting.because(format!("{obstacle} ({error})")).await;
        }
        false
    };
    tokio::select! {
        is_founder = decide => Ok(is_founder),
        _ = join_all(responders) => Err(CommandError::failed("failed to listen on --client-addr")),
    }
}

/// Reports a node that expects a server here: an agent, or a server that the token does not list.
async fn other_nodes(gossip: &HostPort) -> Option<String> {
    match preflight::callers(gossip, LISTEN_TIME).await {
        Ok(callers) => callers.map(|callers| format!(
            "an earlier mesh of this address still has nodes, at {callers}; restore it with `skein \
             snapshot restore`, or stop its nodes to found a new one"
        )),
        Err(error) => Some(error.message),
    }
}
