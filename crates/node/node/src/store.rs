//! Opens and serves the store, and decides what happens if it fails.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control_api::forward::forwarding_server::ForwardingServer;
use control_api::service::issuance_server::IssuanceServer;
use lifecycle::Shutdown;
use node_api::ports::Ports;
use node_base::state::store::StoreState;
use node_config::first_version;
use node_mesh::membership::liveness::MemberLiveness;
use node_mesh::membership::rejoin;
use node_services::forward::{ForwardService, ForwardSources};
use node_services::registration::RegistrationService;
use node_services::settings::{RestartService, Survey};
use node_trust::secrets::envelope;
use store_disk::PartialFile;
use store_raft::{DIVERGED_PREFIX, Store, StoreConfig};
use store_server::StoreServer;

use crate::data_dir::RejoinCause;
use crate::error::RunError;
use crate::identity::{AuthorityHandles, NodeIdentity};
use crate::node::{Exit, Node};
use crate::tasks;

/// A disk that fails again this soon after a restart is not usable, whatever it reports.
const RELAPSE_WINDOW: Duration = Duration::from_secs(60);
/// The extra delay before the next restart in that case.
const RELAPSE_DELAY: Duration = Duration::from_secs(10);
/// How long clients are held back after a restart, until the store is as current as it was before.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

const DIVERGED: &str = "the leader lacks entries that this node has committed, so a server's data \
    directory was reverted; this node keeps them, and rejoins when the others have a quorum; if \
    they cannot have one, use `skein recover`";

/// Opens the store and serves it. Returns only if the control plane must restart or give up.
///
/// If the store fails to open, a node that has a config keeps serving traffic without it.
pub(crate) async fn run(node: &Node, ports: &Ports, shutdown: &Shutdown) -> Result<Exit, RunError> {
    let config = store_config(node);
    let started = Instant::now();
    let enrolled = node.identity.as_ref().map(NodeIdentity::enrolled);
    let (enrolled, tls) = (enrolled.as_ref(), config.peer_tls.as_ref());
    match Store::start(config.clone()).await {
        Ok(store) => {
            let has_diverged = tokio::select! {
                () = serve_until_disk_fails(node, ports, &store, shutdown) => false,
                () = must_rejoin(&store) => true,
            };
            if has_diverged {
                tracing::error!(error = DIVERGED, "the mesh has lost committed writes");
                store.shutdown().await;
                if let Err(error) = save_lost_writes(node, &store).await {
                    tracing::error!(%error, "failed to save a snapshot; the writes stay in the log");
                }
                node.store.send_replace(StoreState::Failed(DIVERGED.into()));
                rejoin::prepare(
                    &node.info,
                    &node.gossip,
                    enrolled,
                    tls,
                    &node.store,
                    DIVERGED,
                )
                .await;
                return Ok(Exit::Rejoin(RejoinCause::Divergence));
            }
        }
        Err(error) => {
            let can_rejoin = error.is_data_loss() && rejoin::has_peers(&node.info, enrolled);
            if !can_rejoin && node.data_plane.active.borrow().is_blank() {
                return Err(error.into());
            }
            tracing::error!(%error, "failed to open the store; the proxy keeps serving");
            let text = error.to_string();
            node.store
                .send_replace(StoreState::Failed(text.as_str().into()));
            if can_rejoin {
                rejoin::prepare(&node.info, &node.gossip, enrolled, tls, &node.store, &text).await;
                return Ok(Exit::Rejoin(RejoinCause::CorruptLog));
            }
            if !error.is_disk_failure() && config.is_disk_usable().await {
                // No other error goes away by itself.
                return std::future::pending().await;
            }
        }
    }
    tracing::error!(
        "the store waits for free space, file descriptors and working writes, and the proxy keeps \
         serving"
    );
    if node.previously_applied.is_some() && started.elapsed() < RELAPSE_WINDOW {
        tokio::time::sleep(RELAPSE_DELAY).await;
    }
    config.wait_for_disk().await;
    tracing::info!("the store can write again");
    Ok(Exit::DiskRecovered)
}

/// Resolves when the store has diverged, unless a rejoin would discard its only copy, in memory.
async fn must_rejoin(store: &Store) {
    store.diverged().await;
    if store.has_lost_log() {
        std::future::pending::<()>().await;
    }
}

/// Saves the state as a snapshot, which can be restored beside the running mesh.
async fn save_lost_writes(node: &Node, store: &Store) -> io::Result<()> {
    let name = format!("{DIVERGED_PREFIX}-{}.skein", store.id());
    let (path, archive) = (node.info.data_dir.path().join(name), store.archive().await);
    let save = move || {
        let file = archive.write(PartialFile::create(&path)?)?;
        file.close()?.finish(&path)
    };
    tokio::task::spawn_blocking(save).await?
}

fn survey(node: &Node) -> Survey {
    Survey {
        catalog: node.data_plane.services.catalog.clone(),
        reporters: node.reporters.clone(),
    }
}

fn store_config(node: &Node) -> StoreConfig {
    let options = &node.info.options;
    let mut config = StoreConfig::new(node.info.data_dir.clone());
    if let Some(bytes) = options.wal_segment_bytes {
        config = config.with_segment_bytes(bytes);
    }
    config.peer_tls = node.certificates.dialer();
    config.timings = options.timings;
    config.corruption_check_interval = options.corruption_check_interval;
    config
}

fn authority_handles(node: &Node) -> AuthorityHandles<'_> {
    AuthorityHandles {
        info: &node.info,
        keys: &node.data_plane.data_keys,
        gossip: &node.gossip,
        reporters: &node.reporters,
    }
}

async fn serve_until_disk_fails(node: &Node, ports: &Ports, store: &Store, shutdown: &Shutdown) {
    let options = &node.info.options;
    envelope::add_to_snapshots(store, node.data_plane.data_keys.clone());
    node.store.send_replace(StoreState::Open(store.clone()));
    let is_secure = node.identity.is_some();
    let liveness = MemberLiveness::new(node.gossip.peers(), move || is_secure);
    let server = StoreServer::new(
        store.clone(),
        node.admission(),
        liveness.clone(),
        options.limits.clone(),
        shutdown.clone(),
        node.peer_channels.clone(),
    );
    tasks::start_store_server(node, store, &server);
    let oidc_sessions = tasks::start_oidc(node, &server);
    tasks::start_rollouts(node, &server, ports.status());
    let polls = liveness.run(store.clone(), node.peer_channels.clone());
    node.tasks.spawn("member liveness", polls);
    let secure = node.identity.as_ref().map(|identity| {
        let authority = identity.start_authority(&server, authority_handles(node), &node.tasks);
        (identity, authority)
    });
    ports.open_to_peers(&server);
    log_start(node);
    let serve_clients = async {
        catch_up(store, node.previously_applied.unwrap_or(0)).await;
        let adoption = node.adoption(&server);
        match secure {
            Some((identity, authority)) => {
                if let Some(founding) = &identity.founding {
                    first_version::commit(&server, &options.limits).await;
                    founding.finish(&authority, &options.data_dir).await;
                }
                let config = node.config_cache.clone();
                let (feed, selective) =
                    tasks::start_feed(node, &server, shutdown, &mut ports.registry());
                let relay = tasks::start_relay(node, store, shutdown, &mut ports.registry());
                tasks::start_instance_renewal(node, &authority);
                let registration = RegistrationService {
                    authority: authority.clone(),
                    config: config.clone(),
                };
                let restarts = RestartService::server(authority.clone(), config, survey(node));
                let config = node.config_cache.clone();
                let services = (identity.services(&authority, &node.info, config, shutdown))
                    .with(restarts)
                    .with(oidc_sessions)
                    .with(forwarding(node, identity, shutdown))
                    .with(IssuanceServer::new(tasks::issuer(node)))
                    .with(registration.into_server());
                let reporting = node.reporters.agent_service(shutdown);
                let services = services.with(feed).with(selective);
                ports.open_to_identities(services.with(relay).with(reporting));
                ports.open_to_clients(&server.with_member_removal(Arc::new(authority)), adoption);
            }
            None => ports.open_to_clients(&server, adoption),
        }
        std::future::pending().await
    };
    tokio::select! {
        () = store.stopped_by_disk() => {}
        () = serve_clients => {}
    }
}

fn log_start(node: &Node) {
    let options = &node.info.options;
    tracing::info!(
        name = %options.name,
        id = %node.info.id,
        data_dir = %options.data_dir.display(),
        client_addr = %options.addresses.client.advertise,
        peer_addr = %options.addresses.peer.advertise,
        gossip_addr = %node.gossip.address(),
        "node started"
    );
}

fn forwarding(
    node: &Node,
    identity: &NodeIdentity,
    shutdown: &Shutdown,
) -> ForwardingServer<ForwardService> {
    ForwardService::server(ForwardSources {
        proxy: Arc::clone(&node.data_plane.proxy),
        active: node.data_plane.active.subscribe(),
        tls: node.data_plane.service_tls.clone(),
        issuer: tasks::issuer(node),
        identity: identity.local.clone(),
        shutdown: shutdown.clone(),
    })
}

/// Waits until it is safe to serve clients, who may already have read up to `previously_applied`.
async fn catch_up(store: &Store, previously_applied: u64) {
    if store.applied() == 0 {
        // An empty store, and one that replays the log from the start, would not authenticate
        // clients until it reaches the entry that enabled auth.
        store.caught_up().await;
    }
    let reached = async {
        while store.wait_applied(previously_applied).await.is_err() {
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(CATCH_UP_TIMEOUT, reached)
        .await
        .is_err()
    {
        tracing::warn!(
            "clients may read an older state than before the disk failed: no quorum is reachable"
        );
    }
}
