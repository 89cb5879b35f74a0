//! The life of a node: start, run, drain.
//!
//! Owns the order. At the start the proxy comes first, from last-known-good, then the ports, then
//! the store: traffic never waits for Raft or gossip, and goes on if the store cannot be opened. At
//! the end it drains before the store stops.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Duration, Instant, SystemTime};

use lifecycle::{Executor, Shutdown, ShutdownTrigger, Tasks, supervisor, terminate_signal};
use mesh_gossip::{GOSSIP_INTERVAL, Gossip, GossipConfig, KeyError, KeyRing, WrongKeyError};
use mesh_health::HealthView;
use proxy_server::ProxyServer;
use proxy_server::probe::HealthChecker;
use store_disk::DataDir;
use store_raft::{Role, Store, StoreConfig};
use store_server::StoreServer;
use telemetry::Registry;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::api::ports::{self, Ports, Servers};
use crate::backup::BackupStats;
use crate::config::cache::ConfigCache;
use crate::config::reconcile;
use crate::last_known_good::ConfigWriter;
use crate::membership::{generation, known_peers, rejoin};
use crate::net::certificates::Certificates;
use crate::net::sockets::{AddressError, Sockets};
use crate::options::NodeOptions;
use crate::runtime::data_plane::DataPlane;
use crate::runtime::parts::{GossipLiveness, Parts, first_facts};
use crate::secrets::data_keys;
use crate::state::store::StoreState;
use crate::status::process;

pub(crate) mod data_plane;
pub(crate) mod parts;
mod restart;
mod tasks;

use restart::{Earlier, End};

/// What an exchange of the data directory's content is told by that a crash interrupted.
const FINISHED: &str = "the content of the data directory was being exchanged when this node ended; that is done now, \
                        and what there was is in a folder there";
/// How long handing leadership over may take; a successor is elected anyway.
const HAND_OVER: Duration = Duration::from_secs(1);
/// A disk whose room was used up again so soon has none, whatever it says, …
const SOON: Duration = Duration::from_secs(60);
/// … and is left alone for so long.
const FULL_AGAIN: Duration = Duration::from_secs(10);
/// Between two looks whether this node has caught up with what it was.
const LAGS: Duration = Duration::from_millis(100);
/// How long clients wait for that.
const CATCH_UP: Duration = Duration::from_secs(30);
/// How long that election is then waited for: somewhat more than it takes when this leader is silent.
const SUCCESSION: Duration = Duration::from_secs(2);

/// A node cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The data directory cannot be used.
    #[error("{0}")]
    DataDir(#[from] store_disk::OpenError),
    /// What it holds cannot be exchanged.
    #[error("{0}")]
    DataDirReplacement(#[from] store_disk::StagingError),
    /// The gossip key cannot be used.
    #[error("{0}")]
    GossipKey(#[from] KeyError),
    /// A certificate, its key or a CA cannot be used.
    #[error("{0}")]
    Tls(#[from] tls::LoadError),
    /// Gossip cannot start.
    #[error("{0}")]
    Gossip(#[from] mesh_gossip::StartError),
    /// This node would join with a key that the mesh does not know.
    #[error("{0}")]
    WrongKey(WrongKeyError),
    /// An address cannot be bound.
    #[error("{0}")]
    Address(#[from] AddressError),
    /// The store cannot start.
    #[error("{0}")]
    Store(#[from] store_raft::StartError),
    /// It ran for its traffic alone, until it was told to stop.
    #[error("this node ran without a store: {0}")]
    NoStore(Arc<str>),
    /// The proxy cannot start.
    #[error("{0}")]
    Proxy(#[from] proxy_server::StartError),
    /// The system refuses something basic.
    #[error("cannot start: {0}")]
    System(#[from] std::io::Error),
}

/// Runs a node until SIGTERM, SIGINT or SIGQUIT; returns when everything is drained.
///
/// # Errors
/// [`RunError`], when it cannot start, or must not go on.
pub fn run(options: NodeOptions) -> Result<(), RunError> {
    process::raise_file_limit();
    let runtime = control_runtime(options.control_threads)?;
    runtime.spawn(supervisor::feed_watchdog());
    let result = runtime.block_on(async {
        lifecycle::ignore_reload_signals()?;
        restart::live(options).await
    });
    // Whatever still blocks (a slow disk) must not hold up the exit for long.
    runtime.shutdown_timeout(Duration::from_secs(2));
    result
}

/// Where Raft and the store's ports run.
fn control_runtime(threads: usize) -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name("control")
        .enable_all()
        .build()
}

/// A node whose traffic flows, before anything else of it runs.
struct Assembled {
    parts: Arc<Parts>,
    sockets: Sockets,
    registry: Registry,
    prober: HealthChecker,
}

fn open_data_dir(options: &NodeOptions) -> Result<DataDir, RunError> {
    if DataDir::finish_replacement(&options.data_dir)?.is_some() {
        tracing::warn!("{FINISHED}");
    }
    Ok(DataDir::open(&options.data_dir)?)
}

async fn assemble(options: NodeOptions, earlier: Option<Earlier>) -> Result<Assembled, RunError> {
    let data = open_data_dir(&options)?;
    let certificates = Certificates::load(&options)?;
    let mut registry = Registry::default();
    // A port that is taken must be said before any traffic is taken.
    let sockets = Sockets::bind(&options.addresses).await?;
    let applied_before = earlier.as_ref().map(|it| it.applied);
    let traffic = match earlier {
        Some(earlier) => earlier.traffic,
        None => DataPlane::start(&options, gossip_keys(&options)?).await?,
    };
    traffic.proxy.metrics().register(&mut registry);
    let started = SystemTime::now();
    let generation = generation::next(&options.data_dir, started);
    let known_peers = known_peers::load(&options.data_dir);
    let knew_peers = !known_peers.is_empty();
    let mut facts = first_facts(&options, &data);
    facts.identity.gossip_addr = Some(sockets.gossip_advertise);
    let gossip = GossipConfig {
        generation,
        bind: sockets.gossip_bind,
        seeds: [options.join.clone(), known_peers].concat(),
        keys: traffic.gossip_keys.clone(),
        interval: GOSSIP_INTERVAL,
        metadata: facts,
    };
    let mesh_executor = Executor::start("mesh")?;
    let mesh = Arc::new(mesh_executor.enter(|| Gossip::start(gossip))?);
    mesh.counters().register(&mut registry);
    certificates.register(&mut registry);
    let prober = HealthChecker::with_keys(Arc::new(traffic.data_keys.clone()));
    prober.register(&mut registry);
    let parts = Arc::new(Parts {
        node_id: data.identity().node_id,
        generation,
        knew_peers,
        applied_before,
        started,
        data,
        certificates,
        gossip_keys: traffic.gossip_keys,
        data_keys: traffic.data_keys,
        store: watch::Sender::new(StoreState::Opening),
        mesh,
        proxy: traffic.proxy,
        committed: ConfigCache::starting_from(traffic.active.compiled.checked()),
        active: watch::channel(traffic.active).0,
        disk_copy: ConfigWriter::new(options.data_dir.clone()),
        registrations: traffic.registrations,
        names: traffic.names,
        health: watch::channel(Arc::new(HealthView::default())).0,
        standing: watch::channel(None).0,
        board: crate::status::board::StatusBoard::default(),
        snapshots: BackupStats::default(),
        tasks: Tasks::default(),
        mesh_executor,
        health_executor: Executor::start_low_priority("health")?,
        reports: prober.reports(),
        load_percent: AtomicU8::new(0),
        load_told: AtomicU8::new(0),
        stopping: AtomicBool::new(false),
        leaving: AtomicBool::new(false),
        options,
    });
    Ok(Assembled {
        parts,
        sockets,
        registry,
        prober,
    })
}

async fn live(
    assembled: Assembled,
    mut signal: Pin<&mut impl Future<Output = std::io::Result<&'static str>>>,
) -> Result<End, RunError> {
    let Assembled {
        parts,
        sockets,
        registry,
        prober,
    } = assembled;
    let (stop, shutdown) = ShutdownTrigger::new();
    let (ports, serving) = ports::start(&parts, sockets, registry, &shutdown);
    tasks::start(&parts, prober);
    supervisor::ready();

    let result = tokio::select! {
        signal = noticed(&parts, &mut signal) => told_to_stop(&parts, signal),
        wrong = wrong_key(&parts) => Err(RunError::WrongKey(wrong)),
        ended = keep_store(&parts, &ports, &shutdown) => ended,
    };
    // Who leaves begins nothing anew.
    let result = match result {
        Ok(End::Anew | End::Again { .. }) if parts.leaving.load(Ordering::Relaxed) => {
            Ok(End::Stopped)
        }
        result => result,
    };
    let is_last = !matches!(result, Ok(End::Anew | End::Again { .. }));
    if is_last {
        tokio::spawn(end_when_asked_again());
    }
    let led = is_last && hand_over(&parts).await;
    // The others hear of it while all else ends.
    tokio::join!(parts.mesh.leave(), async {
        if is_last {
            drain(&parts.proxy, parts.options.drain_time).await;
        }
        parts.tasks.expect_exits();
        end_ports(&parts, &stop, serving, led).await;
    });
    parts.tasks.stop();
    reconcile::settle(&parts).await;
    if let Some(store) = parts.store() {
        store.shutdown().await;
    }
    result
}

/// The signal to stop, once load balancers have noticed that nobody new is to come here. Until then all goes on.
async fn noticed(
    parts: &Parts,
    signal: impl Future<Output = std::io::Result<&'static str>>,
) -> std::io::Result<&'static str> {
    let signal = signal.await?;
    supervisor::stopping();
    let delay = parts.options.drain_delay;
    if !delay.is_zero() {
        parts.leaving.store(true, Ordering::Relaxed);
        tracing::info!(signal, ?delay, "stopping after the drain delay");
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = end_when_asked_again() => {}
        }
    }
    Ok(signal)
}

/// Whoever asks twice does not want to wait.
async fn end_when_asked_again() {
    if terminate_signal().await.is_ok() {
        std::process::exit(1);
    }
}

fn told_to_stop(parts: &Parts, signal: std::io::Result<&'static str>) -> Result<End, RunError> {
    tracing::info!(signal = signal?, "stopping");
    match &*parts.store.borrow() {
        StoreState::Failed(error) => Err(RunError::NoStore(Arc::clone(error))),
        StoreState::Opening | StoreState::Open(_) => Ok(End::Stopped),
    }
}

/// Opens the store and serves it for as long as this node runs. A node whose store cannot be opened
/// goes on if it has a config in force: its traffic needs no store. Returns how this life must end.
async fn keep_store(
    parts: &Arc<Parts>,
    ports: &Ports,
    shutdown: &Shutdown,
) -> Result<End, RunError> {
    let mut config = StoreConfig::new(parts.data.clone());
    if let Some(bytes) = parts.options.wal_segment_bytes {
        config = config.with_segment_bytes(bytes);
    }
    config.peer_tls = parts.certificates.dialer();
    config.timings = parts.options.timings;
    config.corruption_check_interval = parts.options.corruption_check_interval;
    let start = Instant::now();
    match Store::start(config.clone()).await {
        Ok(store) => {
            parts.store.send_replace(StoreState::Open(store.clone()));
            let server = serve_store(parts, &store, shutdown);
            ports.open_to_peers(&store, &server);
            let name = &parts.options.name;
            let addresses = &parts.options.addresses;
            tracing::info!(
                %name,
                id = %parts.node_id,
                data_dir = %parts.options.data_dir.display(),
                client_addr = %addresses.client.advertise,
                peer_addr = %addresses.peer.advertise,
                gossip_addr = %parts.mesh.address(),
                "node started"
            );
            tokio::select! {
                () = store.stopped_by_full_disk() => {}
                () = serve_clients(parts, ports, &store, &server) => {}
            }
            if parts.applied_before.is_some() && start.elapsed() < SOON {
                tokio::time::sleep(FULL_AGAIN).await;
            }
        }
        Err(error) => {
            let returns = error.is_data_loss() && rejoin::has_peers(parts);
            if !returns && !parts.has_config() {
                return Err(error.into());
            }
            tracing::error!(fault = %error, "the store cannot be opened; traffic goes on");
            let text = error.to_string();
            parts
                .store
                .send_replace(StoreState::Failed(text.as_str().into()));
            if returns {
                rejoin::wait_until_possible(parts, &text).await;
                return Ok(End::Anew);
            }
            if !error.is_full_disk() && config.has_disk_space().await {
                // Something else is wrong, and stays so.
                return std::future::pending().await;
            }
        }
    }
    tracing::error!(
        "the disk is full, and this node's store waits until there is room; traffic goes on"
    );
    config.wait_for_disk_space().await;
    tracing::info!("the disk has room again");
    let applied = parts.store().map(|store| store.applied());
    Ok(End::Again {
        applied: applied.max(parts.applied_before).unwrap_or(0),
    })
}

/// Lets clients in, who read no less than in an earlier life of this process where a majority answers soon.
/// Does not return.
async fn serve_clients(parts: &Parts, ports: &Ports, store: &Store, server: &StoreServer) {
    if store.applied() == 0 {
        // Without any state it knows no users, and on the way to the newest one it passes those before auth
        // was enabled: it would ask nobody who they are.
        store.caught_up().await;
    }
    let applied = parts.applied_before.unwrap_or(0);
    let caught_up = async {
        while store.wait_applied(applied).await.is_err() {
            tokio::time::sleep(LAGS).await;
        }
    };
    if tokio::time::timeout(CATCH_UP, caught_up).await.is_err() {
        tracing::warn!(
            "clients may read an older state than before the disk was full: no majority tells the newest"
        );
    }
    ports.open_to_clients(server);
    std::future::pending().await
}

fn serve_store(parts: &Arc<Parts>, store: &Store, shutdown: &Shutdown) -> StoreServer {
    let server = StoreServer::new(
        store.clone(),
        Arc::new(parts.admission()),
        Arc::new(GossipLiveness::new(Arc::clone(&parts.mesh))),
        parts.options.limits.clone(),
        shutdown.clone(),
    );
    let (watched, tasks) = (Arc::clone(parts), &parts.tasks);
    tasks.spawn("watch hub", server.watch_task());
    tasks.spawn("autopilot", server.autopilot_task());
    tasks.spawn("lease clock", server.lease_task());
    let renewing = data_keys::complete_rotations(Arc::clone(parts), server.clone());
    tasks.spawn("rotation of data keys", renewing);
    let ended = store.clone();
    tasks.spawn("watch over the store", async move {
        watched.tasks.record(ended.task_failed().await);
        std::future::pending().await
    });
    server
}

/// What the nodes of the mesh know each other by.
fn gossip_keys(options: &NodeOptions) -> Result<KeyRing, KeyError> {
    match &options.gossip_key_file {
        Some(file) => KeyRing::load(file),
        None => Ok(KeyRing::development()),
    }
}

/// A wrong key stops a node that never was in a mesh; one that was may be right against its seeds.
async fn wrong_key(parts: &Parts) -> WrongKeyError {
    let wrong = parts.mesh.wrong_key().await;
    if parts.data.mesh().is_none() {
        return wrong;
    }
    tracing::error!(fault = %wrong, "gossip does not reach the others");
    std::future::pending().await
}

/// The orderly end begins: another node is to lead. Whether this one led until then, and others are
/// there who can.
async fn hand_over(parts: &Parts) -> bool {
    parts.stopping.store(true, Ordering::Relaxed);
    let leads_others = |store: &Store| {
        let status = store.status();
        status.role == Role::Leader && status.voters.len() > 1 && status.quorum
    };
    let Some(store) = parts.store().filter(leads_others) else {
        return false;
    };
    let limit = HAND_OVER.max(parts.options.timings.election_min);
    let handed = tokio::time::timeout(limit, store.transfer_leadership(None)).await;
    if !matches!(handed, Ok(Ok(()))) {
        tracing::warn!("leadership was not handed over; the others elect");
    }
    true
}

/// Clients first: what they wait for may need the others, be it to hear who leads now, or that an
/// entry of before is committed. So this node follows until no client waits for it any more.
async fn end_ports(parts: &Parts, stop: &ShutdownTrigger, mut serving: Servers, led: bool) {
    stop.request();
    let writes_end = parts.options.limits.request_deadline;
    serving.wait_for_clients(writes_end).await;
    if let Some(store) = parts.store() {
        if led {
            // Other nodes still send a leader what their clients write.
            let mut status = store.status_watch();
            let succeeded = status.wait_for(|now| now.role != Role::Leader && now.leader.is_some());
            let limit = SUCCESSION.max(2 * parts.options.timings.election_min);
            if tokio::time::timeout(limit, succeeded).await.is_err() {
                tracing::warn!("no other node leads yet");
            }
        }
        store.close_streams();
    }
    serving.close_peers().await;
}

/// Traffic drains.
async fn drain(proxy: &ProxyServer, limit: Duration) {
    let drained = tokio::time::timeout(limit + HAND_OVER, proxy.drain(limit));
    if drained.await.is_err() {
        tracing::warn!("a proxy worker did not end in time");
    }
}

#[cfg(test)]
mod tests;
