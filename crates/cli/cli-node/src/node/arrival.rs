//! Reports the mesh that a node has joined, and whether that survives a failure yet.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use cli_base::error::CommandError;
use cli_base::output::{Format, Output, Report};
use mesh_identity::{Credentials, Role};
use model::MeshId;
use node_base::options::NodeOptions;
use serde::Serialize;
use store_api::etcdserverpb::MemberListRequest;
use store_server::VOTERS_MAX;
use tokio::time::sleep;

use super::{machine, own_session};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a new voter may take to count as healthy.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// After this long, a server that does not vote is warned about, and polled less often.
const PATIENCE: Duration = Duration::from_secs(15);
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The result of `join`.
#[derive(Serialize)]
pub(super) struct Arrival {
    mesh_id: String,
    role: Role,
    /// The voters' names.
    servers: Vec<String>,
    /// `None` on an agent, which may not read the status.
    failure_tolerance: Option<usize>,
    /// Whether the node was not a member before this start.
    #[serde(skip)]
    is_new: bool,
}

impl Arrival {
    /// What the credentials alone show.
    pub(super) fn new(credentials: &Credentials, is_new: bool) -> Self {
        let servers = credentials.trust.servers.iter();
        Self {
            mesh_id: credentials.trust.mesh_id.to_string(),
            role: credentials.profile.role,
            servers: servers.map(|it| it.name.to_string()).collect(),
            failure_tolerance: None,
            is_new,
        }
    }

    /// Prints the report, for a server once it votes. The node keeps running whatever happens.
    pub(super) async fn report(
        mut self,
        node: NodeOptions,
        format: Format,
    ) -> Result<(), CommandError> {
        if self.role == Role::Server {
            self.wait_until_voting(&node).await;
        }
        let mut output = Output::standard(format);
        if format == Format::Text && !output.is_terminal() {
            // Standard output may be the access log.
            tracing::info!("{}", self.sentences().join(" "));
        } else {
            let _ = output.stream(&self);
        }
        Ok(())
    }

    async fn wait_until_voting(&mut self, node: &NodeOptions) {
        let (started, mut first_vote, mut interval) = (Instant::now(), None, POLL_INTERVAL);
        loop {
            let observed = tokio::time::timeout(PATIENCE, Box::pin(self.observe(node))).await;
            if matches!(observed, Ok(Ok(true))) {
                let is_settled =
                    first_vote.get_or_insert_with(Instant::now).elapsed() > SETTLE_TIME;
                if is_settled || self.failure_tolerance == Some(self.spare_servers()) {
                    return;
                }
            } else if started.elapsed() > PATIENCE && interval == POLL_INTERVAL {
                interval = SLOW_POLL_INTERVAL;
                warn(node, &self.mesh_id);
            }
            sleep(interval).await;
        }
    }

    /// Reads the mesh's voters, and returns whether this server is one, or is not needed as one.
    async fn observe(&mut self, node: &NodeOptions) -> Result<bool, CommandError> {
        let session = own_session::try_open(node).await?;
        let request = MemberListRequest { linearizable: true };
        let mut voters = session.store().member_list(request).await?.members;
        let is_own = |name: &str| name == node.name.as_str();
        let is_member = voters.iter().any(|it| is_own(&it.name));
        voters.retain(|it| !it.is_learner);
        let ids = Vec::from_iter(voters.iter().map(|it| it.id));
        let status = session.status().await?;
        // The credentials of a recovered or restored mesh still have the old id at its first start.
        self.mesh_id = MeshId(status.mesh_id).to_string();
        self.failure_tolerance = control_api::failure_tolerance(&status, &ids);
        self.servers = voters.into_iter().map(|it| it.name).collect();
        self.servers.sort();
        Ok(self.servers.iter().any(|it| is_own(it)) || (is_member && ids.len() >= VOTERS_MAX))
    }

    fn sentences(&self) -> Vec<String> {
        let (mesh, count, names) = (&self.mesh_id, self.servers.len(), self.servers.join(", "));
        let verb = if self.is_new { "Joined" } else { "Back in" };
        let role = if self.role == Role::Server {
            "a server"
        } else {
            "an agent"
        };
        let plural = if count == 1 { "" } else { "s" };
        let survival = match (count, self.failure_tolerance) {
            (..=1, _) => "no failure until it has three".to_owned(),
            (2, _) => "no failure yet, so add a third server now".to_owned(),
            (_, Some(0)) => "no further failure now; `skein status` shows why".to_owned(),
            (_, Some(spare)) => format!("the loss of {spare} of them"),
            (_, None) => format!(
                "the loss of {} of them while all are healthy",
                self.spare_servers()
            ),
        };
        let mut sentences = vec![
            format!("{verb} mesh {mesh} as {role}. It has {count} server{plural}: {names}."),
            format!("The mesh survives {survival}."),
        ];
        if count == 2 {
            sentences.push(
                "Both must keep running: if either stops, reads, writes and joins fail.".to_owned(),
            );
        }
        sentences
    }

    /// How many servers may fail while all are healthy.
    fn spare_servers(&self) -> usize {
        self.servers.len().min(VOTERS_MAX).saturating_sub(1) / 2
    }
}

fn warn(node: &NodeOptions, mesh_id: &str) {
    let remedy = machine::nat_or_mistake(&node.addresses.peer.advertise.host());
    let remedy = (remedy.as_deref())
        .unwrap_or("unless it is still copying the store, `skein status` shows why");
    tracing::warn!("this server is not part of a quorum of the mesh {mesh_id} yet; {remedy}");
}

impl Report for Arrival {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        // The blank lines set it off from the log.
        writeln!(out)?;
        for sentence in self.sentences() {
            writeln!(out, "{sentence}")?;
        }
        writeln!(out)
    }
}
