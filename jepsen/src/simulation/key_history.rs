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
use store_api::keyspb::key_changes_client::KeyChangesClient;
use store_api::keyspb::keys_client::KeysClient;
use store_api::keyspb::plan_restore_request::Target;
use store_api::keyspb::{
    Change, CommitRequest, HistoryRequest, PartialRestore, PlanRestoreRequest, Selection,
};
use store_client::{Client, ClientError, Code, prefix_end};
use store_raft::Store;
use store_sim::wait_for;
use tokio::time::sleep;

use self::versions::{KEPT, Versions};
use super::cluster::{Cluster, LONG_DEADLINE, RECOVERY_TIMEOUT, client, pick, write};
use crate::workload::TestContext;

/// Small enough to fill, and larger than what the other workloads write.
pub(super) const QUOTA: u64 = 2 << 20;
const PREFIX: &str = "history/";
const KEYS: [&str; 4] = ["history/a", "history/b", "history/c/1", "history/c/2"];
const FLOOD_PREFIX: &str = "history/tmp/";
const FLOOD_VALUE_BYTES: usize = 128 << 10;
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
    pub(super) async fn check_servers(mut self, cluster: &Cluster) -> anyhow::Result<Compared> {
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
        Box::pin(self.undo_after_flood(cluster)).await?;
        Ok(self.compared)
    }

    /// Asks whether one mistake can be undone after a sync job, a hot key and a full store.
    async fn undo_after_flood(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        if self.revisions.is_empty() {
            return Ok(());
        }
        let good = self.put(KEYS[2].into(), "good".into()).await?;
        for number in 0..=2 * KEPT {
            self.put(KEYS[2].into(), "bad".into()).await?;
            self.put(KEYS[0].into(), number.to_string().into()).await?;
        }
        let (keys, value) = (self.writer.keys(), Bytes::from(vec![0; FLOOD_VALUE_BYTES]));
        for number in 0.. {
            let key = format!("{FLOOD_PREFIX}{number}");
            match keys.put(key, value.clone()).await {
                Ok(_) => {}
                Err(ClientError::Answered {
                    code: Code::ResourceExhausted,
                    ..
                }) => break,
                Err(error) => return Err(error.into()),
            }
        }
        let is_small = |store: Store| store.image().key_history_bytes() < QUOTA / 8;
        let has_shrunk = async || cluster.stores().all(is_small).then_some(());
        (wait_for(RECOVERY_TIMEOUT, has_shrunk).await).context("the key history did not shrink")?;
        self.compact(self.delete_prefix(FLOOD_PREFIX).await?).await;

        let plan = plan(&self.writer, "history/c/", good).await?;
        let request = plan.plan.and_then(|it| it.commit).unwrap_or_default();
        commit(&self.writer, &request).await?;
        let stored = self.writer.keys().list(KEYS[2]).await?;
        ensure!(
            plan.missing.is_empty() && stored.iter().map(|it| &it.value).eq(["good"]),
            "after a flood, a restore missed {:?} and gave {stored:?}",
            plan.missing
        );
        Ok(())
    }

    async fn step(&mut self) -> anyhow::Result<()> {
        let Some(&newest) = self.revisions.first() else {
            let policy = json!({ "prefix": PREFIX, "history": { "versions": KEPT } }).to_string();
            let key = format!("{KEY_POLICY_PREFIX}history");
            let revision = self.writer.keys().put(key, policy).await?;
            self.revisions.push(revision);
            return Ok(());
        };
        match self.rng.random_range(0..18) {
            0..4 => {
                let (key, value) = (pick(&mut self.rng, KEYS), self.draw_value());
                self.put(key.into(), value).await?;
            }
            4..6 => self.delete().await?,
            6..9 => self.transact().await?,
            9..12 => self.restore().await?,
            12 => self.compact(newest).await,
            13 => self.sync(newest).await?,
            14 => {
                for number in 0..=KEPT {
                    self.put(KEYS[0].into(), number.to_string().into()).await?;
                }
            }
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

    async fn put(&mut self, key: Bytes, value: Bytes) -> anyhow::Result<i64> {
        let revision = self.writer.keys().put(key.clone(), value.clone()).await?;
        self.record(revision, [(key, Some(value))]);
        Ok(revision)
    }

    /// Writes every current value again.
    async fn sync(&mut self, newest: i64) -> anyhow::Result<()> {
        for (key, value) in self.versions.state_at(newest) {
            self.put(key, value).await?;
        }
        Ok(())
    }

    async fn delete(&mut self) -> anyhow::Result<()> {
        let prefix = pick(&mut self.rng, [PREFIX, "history/c/", KEYS[0], KEYS[2]]);
        let revision = self.delete_prefix(prefix).await?;
        let keys = KEYS.into_iter().filter(|key| key.starts_with(prefix));
        self.record(revision, keys.map(|key| (Bytes::from(key), None)));
        Ok(())
    }

    async fn delete_prefix(&self, prefix: &'static str) -> anyhow::Result<i64> {
        let request = DeleteRangeRequest {
            key: prefix.into(),
            range_end: prefix_end(prefix.as_bytes()),
            prev_kv: false,
        };
        let header = self.writer.delete_range(request).await?.header;
        Ok(header.context("no header")?.revision)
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
        let plan = match plan(&self.reader, PREFIX, target).await {
            Ok(plan) => plan,
            Err(ClientError::Answered {
                code: Code::FailedPrecondition,
                message,
                ..
            }) => bail!("cannot restore revision {target}: {message}"),
            Err(_) => return Ok(()),
        };
        let is_compacted = target < self.context.compacted.load(Ordering::Relaxed);
        let may_miss = |key| is_compacted && !self.versions.is_kept(key, target);
        ensure!(
            plan.forgotten_revision == 0 && plan.missing.iter().all(may_miss),
            "revision {target} of {:?} gave {plan:?}",
            self.versions
        );
        let (mut expected, mut skipped) = (
            self.versions.state_at(target),
            self.versions.state_at(i64::MAX),
        );
        expected.retain(|key, _| !plan.missing.contains(key));
        skipped.retain(|key, _| plan.missing.contains(key));
        expected.append(&mut skipped);
        let request = plan.plan.and_then(|it| it.commit).unwrap_or_default();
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

fn selection(prefix: &'static str) -> Selection {
    Selection {
        key: prefix.into(),
        prefix: true,
    }
}

/// A run makes fewer changes than a page holds.
async fn history(client: &Client) -> Result<Vec<Change>, ClientError> {
    let response = client.read(|channel| async move {
        let request = HistoryRequest {
            selection: Some(selection(PREFIX)),
            ..Default::default()
        };
        KeysClient::new(channel).history(request).await
    });
    Ok(response.await?.into_inner().changes)
}

async fn plan(
    client: &Client,
    prefix: &'static str,
    revision: i64,
) -> Result<PartialRestore, ClientError> {
    let response = client.read(|channel| async move {
        let request = PlanRestoreRequest {
            selection: Some(selection(prefix)),
            target: Some(Target::Revision(revision)),
        };
        KeyChangesClient::new(channel).plan_restore(request).await
    });
    Ok(response.await?.into_inner())
}

async fn commit(client: &Client, request: &CommitRequest) -> Result<i64, ClientError> {
    let response = client.write_once(|channel| {
        let request = request.clone();
        async move { KeysClient::new(channel).commit(request).await }
    });
    Ok(response.await?.into_inner().revision)
}
