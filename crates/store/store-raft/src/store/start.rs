//! Starts a store: opens its storage, recovers its state and starts Raft.

use std::pin::Pin;
use std::sync::Arc;

use lifecycle::Tasks;
use store_disk::{SnapshotStore, Wal};
use tokio::sync::mpsc;

use super::Store;
use super::tasks::Components;
use crate::backend::task::BackendTask;
use crate::config::StoreConfig;
use crate::corruption_check::IntegrityMonitor;
use crate::corruption_check::digest::Digests;
use crate::error::StartError;
use crate::log::LogStore;
use crate::recovery::{self, Recovered, open_snapshots};
use crate::retention::{Retention, RetentionSignals};
use crate::reversion::ReversionMonitor;
use crate::state_machine::{Published, Raft, StateMachine};
use crate::transport::acks::LeaderAcks;
use crate::transport::identity::LocalIdentity;
use crate::transport::{Links, Network};

/// The storage opened at startup.
struct Opened {
    log: LogStore,
    snapshots: SnapshotStore,
    recovered: Recovered,
    reversion: ReversionMonitor,
}

impl Store {
    /// Opens the log, recovers the latest state, replays the committed entries and starts Raft.
    ///
    /// # Errors
    /// [`StartError`], with a remedy.
    pub fn start(
        config: StoreConfig,
    ) -> Pin<Box<dyn Future<Output = Result<Self, StartError>> + Send>> {
        // Box the future. Otherwise every crate that awaits it would compile it, and all of
        // openraft, with that crate's optimization settings.
        Box::pin(Self::open_and_join(config))
    }

    async fn open_and_join(config: StoreConfig) -> Result<Self, StartError> {
        let raft_config = config.raft().validate().map(Arc::new);
        let raft_config = raft_config.map_err(|error| StartError::Timings(error.to_string()))?;
        let identity = Arc::new(LocalIdentity::new(config.data.clone()));
        let Opened {
            log,
            snapshots,
            recovered,
            reversion,
        } = open_off_runtime(config.clone()).await?;

        let published = Published::new(&recovered.state);
        let (stop_backend, backend_stop) = mpsc::channel(1);
        let backend = BackendTask::new(
            recovered.backend,
            recovered.backend_state,
            log.clone(),
            &config,
        );
        let commit_times = backend.commit_times.clone();
        let machine = StateMachine::new(
            config.version,
            recovered.state,
            published.clone(),
            snapshots.clone(),
            log.clone(),
        )?;
        let links = Links::new(
            identity.clone(),
            config.peer_tls.clone(),
            config.timings,
            reversion,
        );
        let links = Arc::new(links);
        let digests = Digests::new(published.states.subscribe());
        let monitor = IntegrityMonitor::new(config.data.clone(), digests, recovered.marked_corrupt);
        let (acks, signals): (Arc<LeaderAcks>, Arc<RetentionSignals>) = Default::default();
        let network = Network {
            links: links.clone(),
            log: log.clone(),
            acks: acks.clone(),
            retention: signals.clone(),
            integrity: monitor.watch(),
        };
        let raft = Raft::new(identity.node(), raft_config, network, log.clone(), machine).await;
        let raft = raft.map_err(|fatal| StartError::Raft(fatal.to_string()))?;

        let tasks = Tasks::default();
        let states = published.states.subscribe();
        if config.has_backend {
            tasks.spawn("backend", backend.run(states.clone(), backend_stop));
        }
        let newest = snapshots.newest().map_or(0, |snapshot| snapshot.index());
        let retention = Retention::new(raft.clone(), states, config.snapshots, newest, signals);
        tasks.spawn("log retention", retention.run(snapshots.clone()));
        let components = Components {
            version: config.version,
            peer_tls: config.peer_tls,
            log,
            stop_backend,
            raft,
            identity,
            links,
            commit_times,
            acks,
            snapshots,
            published,
            monitor: Arc::new(monitor),
            corruption_check_interval: config.corruption_check_interval,
        };
        Ok(components.start_tasks(recovered.recovery, tasks))
    }
}

async fn open_off_runtime(config: StoreConfig) -> Result<Opened, StartError> {
    let opened = host::spawn_blocking(move || open(&config)).await;
    opened.map_err(|error| StartError::Raft(error.to_string()))?
}

/// Opens the log and the snapshots, and recovers the state. Blocks.
fn open(config: &StoreConfig) -> Result<Opened, StartError> {
    let (wal, found) = Wal::open(&config.data, config.wal.clone())?;
    if let Some(torn) = found.torn {
        tracing::info!(?torn, "discarded a torn write at the end of the log");
    }
    let snapshots = open_snapshots(&config.data)?;
    let recovered = recovery::recover(&config.data, &snapshots, Some(&wal), config.has_backend)?;
    recovered.check_no_gap(&wal)?;
    recovered.check_not_truncated(&wal)?;
    tracing::info!(recovery = ?recovered.recovery, "recovered the store");
    let log = LogStore::new(wal, snapshots.clone());
    log.durable().raise(recovered.state.applied_index());
    Ok(Opened {
        reversion: ReversionMonitor::open(&config.data, log.durable().index()),
        log,
        snapshots,
        recovered,
    })
}
