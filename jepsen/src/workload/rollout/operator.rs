//! The roll-out workload's calls to the `Changes` and `Rollouts` services.

use std::collections::BTreeSet;

use control_api::change::changes_client::ChangesClient;
use control_api::change::rollouts_client::RolloutsClient;
use control_api::change::{
    ApplyRequest, ChangeOptions, HistoryRequest, Origin, Rollout, RolloutState, StageState,
    Staging, StatusRequest, SteerAction, SteerRequest,
};
use control_api::v1::Document;
use serde_json::{Value, json};
use store_api::etcdserverpb::RangeRequest;

use crate::checker::rollout::{ChangeKind, HistoryPage, Observed, Outcome, RolloutRecord};
use crate::client::{ROOT, RecordingClient};
use crate::history::Completion;

pub(super) const PORT: u16 = 8081;
const NAME: &str = "jepsen-rollout";
/// Starts the message of each change, which ends with its generation.
const MESSAGE_PREFIX: &str = "generation ";
const CONFIRM_WITHIN_MS: u64 = 3000;
/// More versions than the `config` workload writes between two roll-outs.
const HISTORY_PAGE: u32 = 100;

/// Changes the config, and keeps what the nodes report about it.
pub(super) struct Operator {
    store: RecordingClient,
    observed: Observed,
    /// The generations that were applied in stages.
    staged: BTreeSet<u64>,
}

impl Operator {
    pub(super) fn new(store: RecordingClient) -> Self {
        Self {
            store,
            observed: Observed::default(),
            staged: BTreeSet::new(),
        }
    }

    pub(super) fn into_observed(self) -> Observed {
        self.observed
    }

    /// Writes the policy and the listener. A repeated or delayed write of them changes nothing.
    pub(super) async fn set_up(&self) -> bool {
        let policy = json!({
            "kind": "RolloutPolicy", "name": "default", "bake": "1s", "min_requests": 20,
            "traffic_timeout": "5s", "on_low_traffic": "revert",
        });
        let listener = json!({
            "kind": "Listener", "name": NAME, "bind": format!(":{PORT}"), "protocol": "http",
        });
        let request = ApplyRequest {
            documents: [policy, listener].map(document).into(),
            ..ApplyRequest::default()
        };
        matches!(self.send(request).await, Completion::Ok { .. })
    }

    /// Starts the roll-out of a generation, and returns its version.
    pub(super) async fn apply(&mut self, generation: u64, kind: ChangeKind) -> Completion<u64> {
        let status = if kind == ChangeKind::Bad { 503 } else { 200 };
        let host = json!({
            "kind": "VirtualHost", "name": NAME, "domains": ["jepsen"], "listeners": [NAME],
            "routes": [{ "respond": { "status": status, "body": generation.to_string() } }],
        });
        let (staging, confirm_within_ms) = match kind {
            ChangeKind::Good | ChangeKind::Bad => (Staging::Staged, 0),
            ChangeKind::Confirmed | ChangeKind::Unconfirmed => {
                (Staging::Unspecified, CONFIRM_WITHIN_MS)
            }
        };
        if staging == Staging::Staged {
            self.staged.insert(generation);
        }
        let options = ChangeOptions {
            message: format!("{MESSAGE_PREFIX}{generation}"),
            ..ChangeOptions::default()
        };
        let request = ApplyRequest {
            documents: vec![document(host)],
            options: Some(options),
            staging: staging.into(),
            confirm_within_ms,
            ..ApplyRequest::default()
        };
        self.send(request).await
    }

    async fn send(&self, request: ApplyRequest) -> Completion<u64> {
        let call = |channel| {
            let request = request.clone();
            async move { ChangesClient::new(channel).apply(request).await }
        };
        let end = self.store.completion(self.store.client().write(call).await);
        end.map(|response| {
            response
                .into_inner()
                .result
                .map_or(0, |it| it.config_revision)
        })
    }

    pub(super) async fn confirm(&self, version: u64) -> Completion<u64> {
        let call = |channel| async move {
            let request = SteerRequest {
                action: SteerAction::Confirm.into(),
                version,
                ..SteerRequest::default()
            };
            RolloutsClient::new(channel).steer(request).await
        };
        let end = self.store.completion(self.store.client().write(call).await);
        end.map(|_| version)
    }

    /// Records the roll-outs, and returns whether none is active.
    pub(super) async fn is_idle(&mut self) -> bool {
        // The status is read locally, so a linearizable read first brings the node up to date.
        let barrier = RangeRequest {
            key: ROOT.into(),
            ..RangeRequest::default()
        };
        let is_current = matches!(self.store.range(barrier).await, Completion::Ok { .. });
        let call = |channel| async {
            RolloutsClient::new(channel)
                .status(StatusRequest::default())
                .await
        };
        let Ok(response) = self.store.client().read(call).await else {
            return false;
        };
        let rollouts = response.into_inner().rollouts;
        let records: Vec<_> = rollouts
            .iter()
            .filter_map(|it| record(it, &self.staged))
            .collect();
        let is_idle = records.iter().all(|it| it.outcome != Outcome::Active);
        self.observed.rollouts.extend(records);
        is_current && is_idle
    }

    /// Records the newest versions, and returns whether a node responded.
    pub(super) async fn read_history(&mut self) -> bool {
        let call = |channel| async {
            let request = HistoryRequest {
                limit: HISTORY_PAGE,
            };
            ChangesClient::new(channel).history(request).await
        };
        let Ok(response) = self.store.client().read(call).await else {
            return false;
        };
        let response = response.into_inner();
        let versions = &response.versions;
        // At least this many are kept, so a shorter page must reach back to the first version.
        let oldest = versions
            .get(HISTORY_PAGE as usize - 1)
            .map_or(0, |it| it.number);
        let (reverts, changes): (Vec<_>, Vec<_>) = versions
            .iter()
            .partition(|it| it.origin() == Origin::Revert);
        let changes = changes
            .iter()
            .filter_map(|it| Some((it.number, generation(&it.message)?)));
        self.observed.pages.push(HistoryPage {
            covers: oldest..=response.config_revision,
            changes: changes.collect(),
            reverts: reverts.iter().map(|it| it.number).collect(),
        });
        true
    }
}

fn document(mut resource: Value) -> Document {
    resource["schema"] = 1.into();
    resource["namespace"] = "default".into();
    Document {
        source: "-".to_owned(),
        json: resource.to_string().into(),
    }
}

fn generation(message: &str) -> Option<u64> {
    message.strip_prefix(MESSAGE_PREFIX)?.parse().ok()
}

fn record(rollout: &Rollout, staged: &BTreeSet<u64>) -> Option<RolloutRecord> {
    let generation = generation(&rollout.message)?;
    let stages = rollout.stages.iter();
    let started = stages.filter(|stage| stage.state() != StageState::Unspecified);
    // The last stage is all nodes. A staged change has no stages until the leader plans them.
    let is_everywhere = match rollout.stages.len() {
        0 => !staged.contains(&generation),
        count => started.clone().count() == count,
    };
    Some(RolloutRecord {
        generation,
        version: rollout.version,
        outcome: match rollout.state() {
            RolloutState::Completed => Outcome::Completed,
            RolloutState::Reverted | RolloutState::Aborted if rollout.undone_by > 0 => {
                Outcome::Undone(rollout.undone_by)
            }
            _ => Outcome::Active,
        },
        audience: (!is_everywhere).then(|| started.flat_map(|it| it.nodes.clone()).collect()),
    })
}
