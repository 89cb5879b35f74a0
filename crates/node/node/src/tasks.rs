//! The node's long-running tasks: the handles that each one gets, and the thread that it runs on.
//!
//! The control runtime runs Raft, the store's ports and the tasks that call the store. Work that
//! grows with the config or the mesh runs on other threads, where it cannot starve Raft.

use std::sync::Arc;

use control_api::agent::feed_server::FeedServer;
use control_api::agent::relay_server::RelayServer;
use control_api::agent::selective_feed_server::SelectiveFeedServer;
use control_api::service::oidc_sessions_server::OidcSessionsServer;
use lifecycle::{Shutdown, TaskFailure};
use mesh_health::HealthView;
use node_agents::cells::RelayService;
use node_agents::cells::hub::Hub;
use node_agents::feed::Feed;
use node_api::ports::CONTROL_MESSAGES;
use node_base::audit::record_membership;
use node_base::state::phase::PhaseHandle;
use node_config::migrator::Migrator;
use node_config::plugins::collector::Collector;
use node_config::store_source::StoreSource;
use node_config::{persist, safety};
use node_mesh::backup::{BackupStats, ScheduledSnapshots};
use node_mesh::membership::{Membership, MembershipStatus, known_peers};
use node_observe::events::key_history;
use node_observe::rollouts::driver::{Driver, Sources};
use node_observe::status::handle::StatusHandle;
use node_observe::status::load::{self, Load};
use node_observe::status::{events, publish};
use node_proxy::acme::dns::DnsSolver;
use node_proxy::acme::manager::Manager;
use node_proxy::acme::propagation::Propagation;
use node_proxy::acme::source;
use node_proxy::discovery::health::HealthTask;
use node_proxy::discovery::{dns, registrations};
use node_proxy::rate_limits;
use node_proxy::reconcile::Reconciler;
use node_proxy::tickets;
use node_proxy::tickets::rotation::TicketRotation;
use node_services::certificates::Issuer;
use node_services::cut_off::CutOffAgents;
use node_services::oidc::{self, SessionService};
use node_services::restart::RestartPart;
use node_trust::identity::authority::Authority;
use node_trust::identity::keeper::{Keeper, Source};
use node_trust::identity::own_record;
use node_trust::records::{self, Records};
use node_trust::secrets::data_keys::{self, Rotation};
use store_mvcc::Image;
use store_raft::Store;
use store_server::StoreServer;
use telemetry::Registry;
use tokio::sync::watch;

use crate::identity::NodeIdentity;
use crate::node::{Node, TaskOutputs};

/// Starts all tasks except those of the store's server. Call it on the control runtime.
pub(crate) fn start(node: &Node, status: StatusHandle, outputs: TaskOutputs) {
    start_config_tasks(node);
    start_member_tasks(node, outputs.membership.clone(), outputs.backups.clone());
    start_common(node, status, outputs);
}

/// Starts the tasks that servers and agents both run.
pub(crate) fn start_common(node: &Node, status: StatusHandle, outputs: TaskOutputs) {
    node.mesh_executor.enter(|| {
        start_persistence_tasks(node, outputs.health.subscribe());
        start_status_tasks(node, status, outputs.load);
        start_rate_limit_tasks(node);
        start_service_tasks(node);
        super::events::start(node, outputs.health.subscribe(), outputs.backups);
        let (supervisor, active) = (node.data_plane.supervisor.clone(), &node.data_plane.active);
        let retries = safety::retry::run(supervisor, active.subscribe(), node.gossip.peers());
        node.tasks.spawn("quarantine retries", retries);
        node.certificates.spawn_reloaders(&node.tasks);
        let (dns, gossip) = (node.data_plane.dns.clone(), node.gossip.clone());
        node.tasks
            .spawn("DNS discovery", async move { dns.run().await });
        monitor(node, "gossip monitor", async move { gossip.ended().await });
    });
    let health = HealthTask {
        local_id: node.info.id,
        name: node.info.options.name.clone(),
        gossip: node.gossip.clone(),
        proxy: node.data_plane.proxy.clone(),
        active: node.data_plane.active.subscribe(),
        checker: outputs.checker,
        hosted: node
            .data_plane
            .services
            .health(node.relayed_hosts.subscribe()),
        saved: node.data_plane.failures.clone(),
        verdicts: outputs.verdicts,
        view: outputs.health,
        standing: outputs.standing,
    };
    let start_health = || node.tasks.spawn("health checks", health.run());
    node.health_executor.enter(start_health);
}

/// Starts the tasks that need the store's server.
pub(crate) fn start_store_server(node: &Node, store: &Store, server: &StoreServer) {
    node.tasks.spawn("watch hub", server.watch_task());
    let losses = key_history::record(server.history_losses(), node.data_plane.events.clone());
    node.tasks.spawn("key history events", losses);
    node.tasks.spawn("autopilot", server.autopilot_task());
    let membership = record_membership(node.info.audit.clone(), store.status_watch());
    node.tasks.spawn("membership audit", membership);
    node.tasks.spawn("lease clock", server.lease_task());
    let rotation = Rotation {
        info: node.info.clone(),
        keys: node.data_plane.data_keys.clone(),
        server: server.clone(),
    };
    node.tasks.spawn("data key rotation", rotation.run());
    node.tasks.spawn("adoption", node.adoption(server).run());
    start_certificate_tasks(node, store, server);
    start_ticket_tasks(node, server);
    let cache = node.config_cache.clone();
    let collector = Collector {
        store: store.clone(),
        writer: server.writer(),
        limits: node.info.options.limits.clone(),
        config: move |image: &Image| cache.at_least(image).set.clone(),
    };
    node.tasks.spawn("module collector", collector.run());
    let store = store.clone();
    monitor(
        node,
        "store monitor",
        async move { store.task_failed().await },
    );
}

/// Starts the tasks that advance roll-outs and migrate the config while this server leads.
pub(crate) fn start_rollouts(node: &Node, server: &StoreServer, status: StatusHandle) {
    let (keys, limits) = (&node.data_plane.data_keys, &node.info.options.limits);
    let driver = Driver {
        server: server.clone(),
        records: Records::new(server.clone(), keys.clone(), limits.clone()),
        limits: limits.clone(),
        sources: Sources {
            info: node.info.clone(),
            status,
            peers: node.gossip.peers(),
            reporters: node.reporters.clone(),
            config: node.config_cache.clone(),
        },
    };
    node.tasks.spawn("roll-outs", driver.run());
    let migrator = Migrator {
        server: server.clone(),
        limits: limits.clone(),
        peers: node.gossip.peers(),
    };
    node.tasks.spawn("config migration", migrator.run());
}

/// Stores the sessions of this server's `oidc` filters, and returns the service for those of agents.
pub(crate) fn start_oidc(node: &Node, server: &StoreServer) -> OidcSessionsServer<SessionService> {
    let (keys, limits) = (&node.data_plane.data_keys, &node.info.options.limits);
    let records = Records::new(server.clone(), keys.clone(), limits.clone());
    let service = SessionService::new(server.store().clone(), records);
    let sessions = oidc::serve_server(node.data_plane.realms.clone(), service.clone());
    node.tasks.spawn("OIDC sessions", sessions);
    OidcSessionsServer::new(service)
}

/// Keeps the instances of agents registered while those reach no client port.
pub(crate) fn start_instance_renewal(node: &Node, authority: &Authority) {
    let agents = CutOffAgents {
        authority: authority.clone(),
        config: node.config_cache.clone(),
        peers: node.gossip.peers(),
        certificates: node.data_plane.service_tls.clone(),
    };
    node.tasks.spawn("instance renewal", agents.run());
}

/// Starts the feed for agents, and returns its services.
pub(crate) fn start_feed(
    node: &Node,
    server: &StoreServer,
    shutdown: &Shutdown,
    registry: &mut Registry,
) -> (FeedServer<Feed>, SelectiveFeedServer<Feed>) {
    let keys = node.data_plane.data_keys.clone();
    let feed = Feed::new(server.clone(), keys, shutdown.clone());
    feed.register(registry);
    (node.tasks).spawn("feed", feed.clone().run(node.config_cache.clone()));
    (
        FeedServer::new(feed.clone()).with_limits(CONTROL_MESSAGES),
        SelectiveFeedServer::new(feed).with_limits(CONTROL_MESSAGES),
    )
}

/// Starts the relay between gossip cells, and returns its service.
pub(crate) fn start_relay(
    node: &Node,
    store: &Store,
    shutdown: &Shutdown,
    registry: &mut Registry,
) -> RelayServer<RelayService> {
    let hub = Arc::new(Hub::new(store.clone(), node.gossip.clone()));
    hub.register(registry);
    let run = Arc::clone(&hub).run(
        node.verdicts.clone(),
        node.data_plane.shares.clone(),
        node.relayed_hosts.clone(),
    );
    node.mesh_executor.enter(|| node.tasks.spawn("relay", run));
    let shutdown = shutdown.clone();
    RelayServer::new(RelayService { hub, shutdown })
}

/// The tasks that obtain managed certificates, and feed them to the proxy.
fn start_certificate_tasks(node: &Node, store: &Store, server: &StoreServer) {
    let (options, data_plane) = (&node.info.options, &node.data_plane);
    let (local, keys) = (&data_plane.certificates, &data_plane.data_keys);
    let records = Records::new(server.clone(), keys.clone(), options.limits.clone());
    let follow = source::follow(local.clone(), store.clone(), records.clone());
    node.tasks.spawn("managed certificates", follow);
    let propagation = Propagation {
        name: options.name.clone(),
        active: data_plane.active.subscribe(),
        challenge_revision: local.challenge_revision(),
        peers: node.gossip.peers(),
    };
    let manager = Manager::new(
        records,
        keys.clone(),
        node.config_cache.clone(),
        propagation,
        DnsSolver::new(options, keys.clone()),
    );
    node.tasks.spawn("certificate manager", manager.run());
}

/// The tasks that rotate the TLS ticket keys, and feed them to the proxy.
fn start_ticket_tasks(node: &Node, server: &StoreServer) {
    let (keys, limits) = (&node.data_plane.data_keys, &node.info.options.limits);
    let store = server.store().clone();
    let rotation = TicketRotation {
        store: store.clone(),
        records: Records::new(server.clone(), keys.clone(), limits.clone()),
        keys: keys.clone(),
        config: node.config_cache.clone(),
    };
    node.tasks.spawn("ticket key rotation", rotation.run());
    let record = move || records::get(&store.image(), tickets::KEY);
    let follow = tickets::local::follow(node.data_plane.proxy.ticket_keys(), keys.clone(), record);
    node.tasks.spawn("ticket keys", follow);
}

/// The tasks that feed committed config and endpoints to the proxy.
fn start_config_tasks(node: &Node) {
    let (info, data_plane) = (&node.info, &node.data_plane);
    let source = StoreSource::new(
        info.clone(),
        node.store_handle(),
        node.config_cache.clone(),
        data_plane.modules.clone(),
        data_plane.has_config(),
    );
    let (gate, reconciler) = (node.info.options.config_gate.clone(), reconciler(node));
    node.tasks.spawn("reconciler", async move {
        if let Some(gate) = gate {
            gate.opened().await;
        }
        Box::pin(reconciler.run(source)).await;
    });
    let endpoints = registrations::follow(
        data_plane.registrations.clone(),
        info.clone(),
        node.store_handle(),
        data_plane.proxy.clone(),
        PhaseHandle::new(&node.phase),
    );
    node.tasks.spawn("registered endpoints", endpoints);
}

pub(crate) fn reconciler(node: &Node) -> Reconciler {
    let data_plane = &node.data_plane;
    Reconciler {
        target: node.info.options.target(),
        proxy: data_plane.proxy.clone(),
        dns: data_plane.dns.clone(),
        phase: PhaseHandle::new(&node.phase),
        data_key_changes: data_plane.data_keys.changes(),
        keys: Arc::new(data_plane.data_keys.clone()),
        supervisor: data_plane.supervisor.clone(),
        active: data_plane.active.clone(),
    }
}

/// The duties of a store member.
fn start_member_tasks(
    node: &Node,
    status: watch::Sender<MembershipStatus>,
    backups: Arc<BackupStats>,
) {
    let (info, gossip, store) = (node.info.clone(), node.gossip.clone(), node.store_handle());
    let enrolled = node.identity.as_ref().map(NodeIdentity::enrolled);
    if let Some(identity) = &node.identity {
        let keeper = Keeper {
            identity: identity.local.clone(),
            gossip: gossip.clone(),
            source: Source::Store {
                store: store.clone(),
                keys: node.data_plane.data_keys.clone(),
                hosts: own_record::hosts(&info.options),
            },
        };
        node.tasks.spawn("credentials", keeper.run());
    }
    node.tasks.spawn("membership", async move {
        let membership = Membership {
            info,
            gossip,
            store: store.opened().await,
            enrolled,
            status,
        };
        membership.run().await;
    });
    let replication = data_keys::replicate(node.data_plane.data_keys.clone(), node.store_handle());
    node.tasks.spawn("data key replication", replication);
    let options = &node.info.options;
    if let Some(schedule) = options.snapshots.clone() {
        let snapshots = ScheduledSnapshots {
            schedule,
            info: node.info.clone(),
            keys: node.data_plane.data_keys.clone(),
            stats: backups,
            is_founding: node.identity.iter().any(|it| it.founding.is_some()),
        };
        let snapshots = snapshots.run(node.store_handle());
        node.tasks.spawn("scheduled snapshots", snapshots);
    }
}

/// The tasks that save what the next start needs.
fn start_persistence_tasks(node: &Node, health: watch::Receiver<Arc<HealthView>>) {
    let (info, data_plane, tasks) = (&node.info, &node.data_plane, &node.tasks);
    let (writer, active) = (node.config_writer.clone(), data_plane.active.subscribe());
    tasks.spawn(
        "last-known-good config",
        persist::run(info.clone(), writer, data_plane.modules.clone(), active),
    );
    let endpoints = registrations::persist(
        data_plane.registrations.clone(),
        data_plane.proxy.used_services().clone(),
        info.clone(),
    );
    tasks.spawn("endpoint cache", endpoints);
    tasks.spawn(
        "DNS cache",
        dns::persist(data_plane.dns.clone(), info.clone()),
    );
    let (failures, proxy) = (data_plane.failures.clone(), data_plane.proxy.clone());
    tasks.spawn(
        "failure cache",
        failures.persist(health, proxy, info.clone()),
    );
    tasks.spawn(
        "known peers",
        known_peers::persist(node.gossip.peers(), info.clone()),
    );
}

fn start_status_tasks(node: &Node, status: StatusHandle, load: watch::Sender<Load>) {
    let (tasks, store) = (&node.tasks, node.store_handle());
    tasks.spawn(
        "load sampler",
        load::measure(node.data_plane.proxy.clone(), load),
    );
    tasks.spawn("traffic sampler", node.data_plane.traffic.clone().sample());
    tasks.spawn("status publisher", publish::gossip_metadata(status.clone()));
    tasks.spawn("revision tracker", publish::track_revisions(status));
    let log = node.data_plane.events.clone();
    tasks.spawn(
        "peer log",
        events::log_peers(node.gossip.peers(), node.info.started, log.clone()),
    );
    tasks.spawn("election log", async move {
        let statuses = store.opened().await.status_watch();
        events::log_raft(statuses, log).await;
    });
}

fn start_rate_limit_tasks(node: &Node) {
    let (exchange, gossip) = (&node.data_plane.shares, &node.gossip);
    let publish = rate_limits::publish(exchange.clone(), gossip.clone());
    node.tasks.spawn("rate limit publisher", publish);
    let receive = rate_limits::receive(exchange.clone(), gossip.peer_shares());
    node.tasks.spawn("rate limit receiver", receive);
}

/// The tasks of services that need the servers. The others belong to the data plane.
fn start_service_tasks(node: &Node) {
    let (data_plane, host) = (&node.data_plane, &node.data_plane.services);
    let reports = node.reporters.local();
    reports.add_part(Arc::new(host.certificates.clone()));
    reports.add_part(Arc::new(host.followers.clone()));
    reports.add_part(Arc::new(host.instances.clone()));
    reports.add_part(Arc::new(host.problems.clone()));
    reports.add_part(Arc::new(host.settings.clone()));
    reports.add_part(Arc::new(RestartPart(host.settings.clone())));
    let tasks = host.tasks.clone();
    monitor(node, "service monitor", async move {
        tasks.first_failure().await
    });
    let Some(identity) = node.identity.as_ref().map(|it| it.local.clone()) else {
        return;
    };
    reports.add_part(Arc::new(identity.clone()));
    host.relay_keys_as(identity.clone());
    let issuer = (!node.info.is_agent()).then(|| issuer(node));
    let keeper = host.certificates.clone().run(identity.clone(), issuer);
    node.tasks.spawn("service certificates", keeper);
    let coordinator = host.coordinator(&node.info, identity.clone());
    node.tasks.spawn("restart permits", coordinator.run());
    let (advertised, registrations) =
        (node.gossip.address().ip(), data_plane.registrations.clone());
    let registrar = host.register(&node.info.options, identity, advertised, registrations);
    node.tasks.spawn("instance registration", registrar);
}

/// What issues service certificates on a server.
pub(crate) fn issuer(node: &Node) -> Issuer {
    let keys = node.data_plane.data_keys.clone();
    Issuer::new(node.store_handle(), keys, node.config_cache.clone())
}

/// Records the first task failure of a component that supervises its own tasks.
fn monitor(
    node: &Node,
    name: &'static str,
    failure: impl Future<Output = TaskFailure> + Send + 'static,
) {
    let tasks = node.tasks.clone();
    node.tasks.spawn(name, async move {
        tasks.record(failure.await);
        std::future::pending().await
    });
}
