//! Sends a proposed change to the nodes, and collects the servers' earlier assessments.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use mesh_report::impact::Replays;
use mesh_report::report::{Assessment, NodeImpact, Proposal, ReportRequest};
use model::NodeName;
use tokio::time::{Instant, timeout_at};

use super::{Fetched, Reporters, Source};
use crate::reports::wire::{self, FetchError};

/// A proposal that is ready to be sent, or the reason why a node gets none.
pub type Prepared = Result<Arc<ProposalRequest>, &'static str>;

/// What each node is sent of one change.
pub struct Proposals {
    pub servers: Prepared,
    pub agents: BTreeMap<NodeName, Prepared>,
}

/// A proposal and its wire form, which all of its recipients share.
pub struct ProposalRequest {
    request: ReportRequest,
    pub json: Bytes,
}

impl From<Proposal> for ProposalRequest {
    fn from(proposal: Proposal) -> Self {
        let request = ReportRequest {
            proposal: Some(proposal),
            ..ReportRequest::default()
        };
        let json = wire::encode_request(&request);
        Self { request, json }
    }
}

impl Reporters {
    /// The agents that have a stream to this server, in order.
    pub fn attached_agents(&self) -> Vec<NodeName> {
        self.agents.names()
    }

    /// Has all nodes replay their samples at once, and returns by `deadline`.
    pub async fn replay(&self, proposals: &Proposals, deadline: Instant) -> Replays {
        let mut calls = Vec::new();
        for (name, source) in self.sources() {
            calls.push(async move {
                let replay = match source {
                    Ok(source) => self.replay_on(&name, source, proposals, deadline).await,
                    Err(error) => Err(error.to_string()),
                };
                (name, replay)
            });
        }
        let mut replays = Replays::default();
        for (name, replay) in join_all(calls).await {
            replays.add(name, replay);
        }
        for name in self.xds_servers() {
            let reason = "serves xDS, whose clients keep no sample";
            replays.add(name, Err(reason.to_owned()));
        }
        replays
    }

    /// The assessments that any server remembers, newest first, and the result of asking for them.
    pub async fn assessments(&self) -> (Vec<Assessment>, Fetched) {
        let status = self.store.get().map(|store| store.status());
        let members = status.iter().flat_map(|status| status.members());
        let servers = Vec::from_iter(members.filter_map(|it| it.name.parse::<NodeName>().ok()));
        let request = ReportRequest {
            assessments: true,
            ..ReportRequest::default()
        };
        let mut fetched = self.named(&servers, &request).await;
        let reports = fetched.reports.values_mut();
        let mut all = Vec::from_iter(reports.flat_map(|it| std::mem::take(&mut it.assessments)));
        all.sort_by_key(|it| Reverse(it.time_ms));
        (all, fetched)
    }

    async fn replay_on(
        &self,
        name: &NodeName,
        source: Source,
        proposals: &Proposals,
        deadline: Instant,
    ) -> Result<NodeImpact, String> {
        // The channel decides, so an agent never gets what is meant for servers.
        let prepared = match source {
            Source::Local | Source::PeerPort(_) => Some(&proposals.servers),
            Source::Agent => proposals.agents.get(name),
        };
        let prepared = prepared.ok_or_else(|| FetchError::NotAttached.to_string())?;
        let proposal = prepared.clone()?;
        let call = self.call(
            name,
            source,
            &proposal.request,
            proposal.json.clone(),
            deadline,
        );
        let called = timeout_at(deadline, call).await;
        let called = called.unwrap_or(Err(FetchError::Timeout));
        let (report, _) = called.map_err(|error| error.to_string())?;
        report.impact.ok_or("runs a version before 0.3")?
    }
}
