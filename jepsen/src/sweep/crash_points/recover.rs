//! Opens a store on what a power loss left, and verifies it: every acknowledged write is present,
//! and the state is exactly that of one revision.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use store_api::etcdserverpb::RangeRequest;
use store_disk::DataDir;
use store_mvcc::KeyRange;
use store_raft::{Store, StoreConfig, Timings};
use tokio::time::{Instant, sleep};

use super::record::{Recording, TIMEOUT};
use crate::client::ROOT;
use crate::cluster::{Cluster, LOG_FILE_BYTES};
use crate::disk::{Disk, Loss};

/// A single member need not wait for others.
const TIMINGS: Timings = Timings {
    heartbeat: Duration::from_millis(5),
    election_min: Duration::from_millis(10),
    election_max: Duration::from_millis(20),
    request: Duration::from_secs(5),
};

type KeyValues = BTreeMap<Vec<u8>, Vec<u8>>;

/// Opens the store in this process, as a node would, on what remains of `disk`. The files stay in
/// `dir` if verification fails.
pub(super) async fn open(
    dir: &Path,
    disk: &Disk,
    loss: Loss,
    recording: &Recording,
) -> anyhow::Result<()> {
    let mut left = disk.clone();
    left.lose_power(loss);
    left.materialize(dir)?;
    verify(dir, recording, recording.acknowledged_revision(disk.seen)).await?;
    remove(dir).await
}

/// Retries, because sled's threads may still be cleaning up after it was closed.
async fn remove(dir: &Path) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match std::fs::remove_dir_all(dir) {
            Err(error)
                if error.kind() == ErrorKind::DirectoryNotEmpty && Instant::now() < deadline =>
            {
                sleep(TIMINGS.heartbeat).await;
            }
            done => return Ok(done?),
        }
    }
}

async fn verify(dir: &Path, recording: &Recording, acknowledged: i64) -> anyhow::Result<()> {
    let config = StoreConfig {
        timings: TIMINGS,
        ..StoreConfig::new(DataDir::open(dir)?).with_segment_bytes(LOG_FILE_BYTES)
    };
    let store = Store::start(config).await?;
    let verified = async {
        if acknowledged > 0 {
            let deadline = Instant::now() + TIMEOUT;
            while let Err(error) = store.read_barrier().await {
                anyhow::ensure!(
                    Instant::now() < deadline,
                    "the store does not serve reads: {error}"
                );
                sleep(TIMINGS.heartbeat).await;
            }
        }
        let image = store.image();
        let below = KeyRange::prefix(ROOT);
        let rows = image.live(&below);
        let rows = rows.map(|row| (row.key().to_vec(), row.value().to_vec()));
        recording.check(acknowledged, image.revision(), &rows.collect())
    };
    let verified = verified.await;
    store.shutdown().await;
    verified
}

/// Starts the real node on this disk and verifies it through the client API.
pub(super) async fn start(
    cluster: &mut Cluster,
    disk: Disk,
    recording: &Recording,
    event_count: u64,
) -> anyhow::Result<()> {
    let traced = cluster.nodes[0]
        .disk
        .as_mut()
        .context("the disk is not traced")?;
    *traced.model() = disk;
    cluster.start(0)?;
    cluster.wait_until_healthy(TIMEOUT).await?;
    let (key, range_end) = KeyRange::prefix(ROOT).to_etcd();
    let request = RangeRequest {
        key,
        range_end,
        ..RangeRequest::default()
    };
    let response = cluster.client(&[0])?.range(request).await?;
    cluster.kill(0)?;
    let rows = response.kvs.into_iter();
    let rows = rows.map(|row| (row.key.to_vec(), row.value.to_vec()));
    let revision = response
        .header
        .context("a response has no header")?
        .revision;
    recording.check(
        recording.acknowledged_revision(event_count),
        revision,
        &rows.collect(),
    )
}

impl Recording {
    /// The highest revision that had been acknowledged after this many disk events.
    fn acknowledged_revision(&self, event_count: u64) -> i64 {
        let before = self
            .acknowledged
            .range(..=event_count)
            .map(|(_, revision)| *revision);
        before.max().unwrap_or(0)
    }

    /// Checks that `revision` includes all acknowledged writes, and that `found` is its state.
    fn check(&self, acknowledged: i64, revision: i64, found: &KeyValues) -> anyhow::Result<()> {
        anyhow::ensure!(
            revision >= acknowledged,
            "revision {acknowledged} was acknowledged, but the store is at {revision}"
        );
        let mut expected = KeyValues::new();
        for (key, value) in self.changes.range(..=revision).flat_map(|(_, all)| all) {
            match value {
                Some(value) => expected.insert(key.clone(), value.clone()),
                None => expected.remove(key),
            };
        }
        let keys = expected.keys().chain(found.keys());
        let mut wrong = keys.filter(|key| expected.get(*key) != found.get(*key));
        match wrong.next() {
            None => Ok(()),
            Some(key) => {
                let key = String::from_utf8_lossy(key);
                anyhow::bail!("{key} does not have its value of revision {revision}")
            }
        }
    }
}
