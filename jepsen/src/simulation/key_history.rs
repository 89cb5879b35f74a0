//! A client that changes and restores a prefix under a history policy, and compares it with a model.
//!
//! The model is exact: this is the prefix's only writer, and its writes have a deadline that
//! outlasts every fault, so an unknown outcome is a violation.

mod versions;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use model::KEY_POLICY_PREFIX;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use store_api::etcdserverpb::request_op::Request;
use store_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use store_api::keyspb::keys_client::KeysClient;
use store_api::keyspb::plan_restore_request::Target;
use store_api::keyspb::{Change, CommitRequest, HistoryRequest, PlanRestoreRequest, Selection};
use store_client::{Client, ClientError, Code, prefix_end};
use store_sim::wait_for;
use tokio::time::sleep;

use self::versions::{KEPT, Versions};
use super::cluster::{Cluster, LONG_DEADLINE, RECOVERY_TIMEOUT, client, pick, write};
use crate::workload::TestContext;

const PREFIX: &str = "history/";
const KEYS: [&str; 4] = ["history/a", "history/b", "history/c/1", "history/c/2"];
const INTERVAL: Duration = Duration::from_millis(200);
/// A restore undoes fewer writes than this.
const UNDONE_MAX: usize = 12;

/// What was compared with the model while the workloads ran.
#[derive(Default)]
pub(super) struct Compared {
    pub(super) histories: u64,
    pub(super) restores: u64,
}

pub(super) struct HistoryClient {
    reader: Client,
    writer: Client,
    context: TestContext,
    rng: SmallRng,
    versions: Versions,
    /// The revisions of its writes and of the policy, newest first.
    revisions: Vec<i64>,
    compared: Compared,
}

impl HistoryClient {
    pub(super) fn new(cluster: &Cluster, context: &TestContext) -> Self {
        Self {
            reader: client(cluster.servers.iter().rev()),
            writer: client(&cluster.servers).with_deadline(LONG_DEADLINE),
            context: context.clone(),
            // Independent of the generator that draws the faults.
            rng: SmallRng::seed_from_u64(!context.seed),
            versions: Versions::default(),
            revisions: Vec::new(),
            compared: Compared::default(),
        }
    }

    pub(super) async fn run(mut self) -> anyhow::Result<Self> {
        while self.context.is_running() {
            if let Err(error) = Box::pin(self.step()).await
                && !matches!(
                    error.downcast_ref::<ClientError>(),
                    Some(ClientError::Unavailable { .. })
                )
            {
                return Err(error.context("key history"));
            }
            sleep(INTERVAL).await;
        }
        Ok(self)
    }

    /// Compacts the store, so that each server must respond from what the policy has kept.
    pub(super) async fn check_servers(self, cluster: &Cluster) -> anyhow::Result<Compared> {
        let revision = write(&self.reader, "compacted", RECOVERY_TIMEOUT).await;
        self.compact(revision.context("the last write failed")?)
            .await;
        let mut first = None;
        for server in &cluster.servers {
            let (client, ip) = (client([server]), server.machine.ip());
            let changes = wait_for(RECOVERY_TIMEOUT, async || history(&client).await.ok()).await;
            let mut changes = changes.with_context(|| format!("{ip} returns no key history"))?;
            self.versions
                .check(&changes)
                .with_context(|| format!("key history on {ip}"))?;
            changes.retain(|it| it.time_ms > 0);
            let stamps = Vec::from_iter(changes.into_iter().map(|it| (it.time_ms, it.author)));
            let expected = first.get_or_insert_with(|| stamps.clone());
            ensure!(
                *expected == stamps,
                "{ip} has the times and authors {stamps:?}, not {expected:?}"
            );
        }
        Ok(self.compared)
    }

    async fn step(&mut self) -> anyhow::Result<()> {
        let Some(&newest) = self.revisions.first() else {
            let policy = json!({ "prefix": PREFIX, "history": { "versions": KEPT } }).to_string();
            let key = format!("{KEY_POLICY_PREFIX}history");
            let revision = self.writer.keys().put(key, policy).await?;
            self.revisions.push(revision);
            return Ok(());
        };
        match self.rng.random_range(0..16) {
            0..4 => {
                let (key, value) = (pick(&mut self.rng, KEYS), self.draw_value());
                let revision = self.writer.keys().put(key, value.clone()).await?;
                self.record(revision, [(Bytes::from(key), Some(value))]);
            }
            4..6 => self.delete().await?,
            6..9 => self.transact().await?,
            9..12 => self.restore().await?,
            12 => self.compact(newest).await,
            _ => {
                if let Ok(changes) = history(&self.reader).await {
                    self.versions.check(&changes)?;
                    self.compared.histories += u64::from(!changes.is_empty());
                }
            }
        }
        Ok(())
    }

    /// Values repeat, and may be empty.
    fn draw_value(&mut self) -> Bytes {
        Bytes::from(pick(&mut self.rng, ["", "1", "2", "3", "4", "5"]))
    }

    fn record(&mut self, revision: i64, writes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) {
        self.revisions.insert(0, revision);
        for (key, value) in writes {
            self.versions.record(revision, key, value);
        }
    }

    async fn delete(&mut self) -> anyhow::Result<()> {
        let prefix = pick(&mut self.rng, [PREFIX, "history/c/", KEYS[0], KEYS[2]]);
        let request = DeleteRangeRequest {
            key: prefix.into(),
            range_end: prefix_end(prefix.as_bytes()),
            prev_kv: false,
        };
        let header = self.writer.delete_range(request).await?.header;
        let keys = KEYS.into_iter().filter(|key| key.starts_with(prefix));
        self.record(
            header.context("no header")?.revision,
            keys.map(|key| (Bytes::from(key), None)),
        );
        Ok(())
    }

    async fn transact(&mut self) -> anyhow::Result<()> {
        let (mut txn, mut writes) = (TxnRequest::default(), Vec::new());
        let first = self.rng.random_range(0..KEYS.len() - 1);
        for key in [KEYS[first + 1], KEYS[first]].map(Bytes::from) {
            let value = self.rng.random_bool(0.7).then(|| self.draw_value());
            writes.push((key.clone(), value.clone()));
            let request = Some(match value {
                Some(value) => Request::RequestPut(PutRequest {
                    key,
                    value,
                    ..Default::default()
                }),
                None => Request::RequestDeleteRange(DeleteRangeRequest {
                    key,
                    ..Default::default()
                }),
            });
            txn.success.push(RequestOp { request });
        }
        let header = self.writer.txn(txn).await?.header;
        self.record(header.context("no header")?.revision, writes);
        Ok(())
    }

    async fn restore(&mut self) -> anyhow::Result<()> {
        let undone = self
            .rng
            .random_range(0..self.revisions.len().min(UNDONE_MAX));
        let target = self.revisions[undone];
        let request = match plan(&self.reader, target).await {
            Ok(request) => request,
            Err(ClientError::Answered {
                code: Code::FailedPrecondition,
                message,
            }) => {
                let is_compacted = target < self.context.compacted.load(Ordering::Relaxed);
                if is_compacted && !self.versions.is_kept(target) {
                    return Ok(());
                }
                bail!(
                    "cannot restore revision {target} of {:?}: {message}",
                    self.versions
                );
            }
            Err(_) => return Ok(()),
        };
        let has_writes = !request.writes.is_empty();
        if has_writes {
            let revision = commit(&self.writer, &request).await?;
            self.record(
                revision,
                request.writes.into_iter().map(|it| (it.key, it.value)),
            );
        }
        if let Ok(stored) = self.reader.keys().list(PREFIX).await {
            let stored: BTreeMap<_, _> = stored.into_iter().map(|it| (it.key, it.value)).collect();
            let expected = self.versions.state_at(target);
            ensure!(
                stored == expected,
                "restoring revision {target} gave {stored:?}, not {expected:?}"
            );
            self.compared.restores += u64::from(has_writes);
        }
        Ok(())
    }

    async fn compact(&self, revision: i64) {
        self.context
            .compacted
            .fetch_max(revision, Ordering::Relaxed);
        let request = CompactionRequest {
            revision,
            physical: false,
        };
        // The checks hold whether or not it takes effect.
        let _ = self.reader.compact(request).await;
    }
}

fn selection() -> Selection {
    Selection {
        key: PREFIX.into(),
        prefix: true,
    }
}

/// A run makes fewer changes than a page holds.
async fn history(client: &Client) -> Result<Vec<Change>, ClientError> {
    let response = client.read(|channel| async move {
        let request = HistoryRequest {
            selection: Some(selection()),
            ..Default::default()
        };
        KeysClient::new(channel).history(request).await
    });
    Ok(response.await?.into_inner().changes)
}

async fn plan(client: &Client, revision: i64) -> Result<CommitRequest, ClientError> {
    let response = client.read(|channel| async move {
        let request = PlanRestoreRequest {
            selection: Some(selection()),
            target: Some(Target::Revision(revision)),
        };
        KeysClient::new(channel).plan_restore(request).await
    });
    Ok(response.await?.into_inner().commit.unwrap_or_default())
}

async fn commit(client: &Client, request: &CommitRequest) -> Result<i64, ClientError> {
    let response = client.write_once(|channel| {
        let request = request.clone();
        async move { KeysClient::new(channel).commit(request).await }
    });
    Ok(response.await?.into_inner().revision)
}
