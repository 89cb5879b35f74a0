//! Runs an agent: the proxy, gossip and the admin port, fed by a server instead of a store.

use std::pin::Pin;
use std::sync::Arc;

use lifecycle::supervisor;
use mesh_identity::{CredentialsDir, Role};
use node_agents::cells;
use node_agents::client::{Client, ClientMetrics};
use node_agents::connections::{self, Streams};
use node_agents::replica::{Consumers, Replica};
use node_base::options::NodeOptions;
use node_base::state::feed::FeedStatus;
use node_base::state::phase::{Phase, PhaseHandle};
use node_config::persist;
use node_proxy::tickets;
use node_services::oidc;
use node_trust::identity::keeper::{Keeper, Source};
use node_trust::identity::local::LocalIdentity;
use telemetry::Registry;
use tokio::sync::watch;

use crate::node::{Exit, Node, Startup};
use crate::{shutdown, tasks};

/// What only an agent has.
pub(crate) struct Agent<'a> {
    identity: &'a LocalIdentity,
    status: &'a watch::Sender<FeedStatus>,
}

/// Drops what an agent does not use from `options`, if the data directory is an agent's.
pub(crate) fn adjust_options(options: &mut NodeOptions) {
    // Unusable credentials are reported when the node loads its identity.
    let credentials = CredentialsDir::of_node(&options.data_dir).load();
    let profile = credentials.ok().flatten().map(|it| it.profile);
    let Some(mut labels) = profile
        .filter(|it| it.role == Role::Agent)
        .map(|it| it.labels)
    else {
        return;
    };
    options.addresses.client.listen.clear();
    options.addresses.peer.listen.clear();
    options.control_threads = 1;

    if options
        .labels
        .iter()
        .any(|(key, value)| labels.get(key) != Some(value))
    {
        tracing::warn!("--label is ignored: an agent's labels come from its token");
    }
    match labels.remove("zone") {
        Some(zone) => options.zone = Some(zone),
        None if options.zone.is_some() => tracing::warn!(
            "--zone affects only load balancing: `nodes` selects an agent by its token's labels"
        ),
        None => {}
    }
    options.labels = labels;
    if options.xds.take().is_some() {
        tracing::warn!("--xds-addr is ignored: only a server has the whole config");
    }
    if options.snapshots.take().is_some() {
        tracing::warn!("scheduled snapshots are disabled: an agent has no store");
    }
}

impl<'a> Agent<'a> {
    /// Returns `None` for a server.
    pub(crate) fn of(node: &'a Node) -> Option<Self> {
        let identity = node.identity.as_ref()?;
        Some(Self {
            identity: &identity.local,
            status: identity.feed.as_ref()?,
        })
    }

    /// Runs until `signal` arrives, and then drains the proxy.
    pub(crate) async fn run(
        self,
        node: &Node,
        startup: Startup,
        signal: Pin<&mut impl Future<Output = &'static str>>,
    ) -> Exit {
        let Startup {
            sockets,
            api,
            status,
            outputs,
        } = startup;
        self.start_tasks(node, &mut api.admin_pages.registry());
        let monitor = api
            .admin_pages
            .views
            .monitor(node.data_plane.events.clone());
        let serve_admin = || api.serve_admin_alone(sockets.admin, &node.tasks);
        node.mesh_executor.enter(serve_admin);
        tasks::start_common(node, status, outputs);
        node.tasks.spawn("problem monitor", monitor);
        supervisor::ready();
        let options = &node.info.options;
        tracing::info!(
            name = %options.name,
            id = %node.info.id,
            data_dir = %options.data_dir.display(),
            gossip_addr = %node.gossip.address(),
            "agent started"
        );

        let signal = shutdown::signal_and_drain_delay(node, signal).await;
        tracing::info!(signal, "stopping");
        node.phase.send_replace(Phase::Stopping);
        let drain = shutdown::drain(&node.data_plane.proxy, options.drain_time);
        shutdown::leave_during(node, drain).await;
        node.tasks.expect_exits();
        node.tasks.stop();
        persist::compact(node.config_writer.clone()).await;
        Exit::Stopped
    }

    /// Starts the tasks that follow the servers.
    fn start_tasks(&self, node: &Node, registry: &mut Registry) {
        let (data_plane, tasks) = (&node.data_plane, &node.tasks);
        let keeper = Keeper {
            identity: self.identity.clone(),
            gossip: node.gossip.clone(),
            source: Source::Servers {
                node_id: node.info.id,
                gossip_address: node.info.options.addresses.gossip.advertise.clone(),
            },
        };
        tasks.spawn("server link", self.identity.link().clone().run());
        tasks.spawn("credentials", keeper.run());
        let replica = Replica::new(Consumers {
            proxy: data_plane.proxy.clone(),
            registrations: data_plane.registrations.clone(),
            modules: data_plane.modules.clone(),
            active: data_plane.active.subscribe(),
        });
        let reconciler = tasks::reconciler(node);
        tasks.spawn("reconciler", reconciler.run(replica.config_source()));
        let certificates = data_plane.certificates.clone();
        tasks.spawn(
            "managed certificates",
            certificates.follow(replica.certificates()),
        );
        let (records, keys) = (replica.certificates(), data_plane.data_keys.clone());
        let record = move || records.borrow().as_ref()?.get(tickets::KEY).cloned();
        let follow = tickets::local::follow(data_plane.proxy.ticket_keys(), keys, record);
        tasks.spawn("ticket keys", follow);
        let client = Client {
            replica,
            identity: self.identity.clone(),
            data_keys: data_plane.data_keys.clone(),
            phase: PhaseHandle::new(&node.phase),
            metrics: ClientMetrics::default(),
            status: self.status.clone(),
        };
        client.metrics.register(registry);
        tasks.spawn("feed client", client.run());
        let relay = Arc::new(cells::client::Client::new(
            node.gossip.clone(),
            data_plane.shares.clone(),
            node.verdicts.clone(),
            node.relayed_hosts.clone(),
        ));
        relay.register(registry);
        tasks.spawn("gossip cell", Arc::clone(&relay).run(node.info.clone()));
        let reports = node.reporters.local().clone();
        let connections =
            connections::run(self.identity.link().clone(), Streams { reports, relay });
        tasks.spawn("server connections", connections);
        let sessions = oidc::serve_agent(data_plane.realms.clone(), self.identity.clone());
        tasks.spawn("OIDC sessions", sessions);
    }
}
