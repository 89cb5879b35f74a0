//! Connects the sources of events and vitals to the node's report.

use std::sync::Arc;

use mesh_health::HealthView;
use mesh_report::event::{Event, EventKind};
use node_mesh::backup::BackupStats;
use node_observe::checkup::{AddressBook, CheckupPart};
use node_observe::events::{certificates, config, endpoints};
use node_observe::instance_causes::InstanceCauses;
use node_observe::rollouts::checks::ChecksPart;
use node_observe::status::events::STARTED;
use node_observe::three_voters;
use node_observe::vitals::{self, VitalsPart};
use tokio::sync::watch;

use crate::node::Node;

/// Starts the tasks that record events, and adds the report parts.
pub(crate) fn start(
    node: &Node,
    health: watch::Receiver<Arc<HealthView>>,
    backups: Arc<BackupStats>,
) {
    let (options, data_plane, tasks) = (&node.info.options, &node.data_plane, &node.tasks);
    let log = || data_plane.events.clone();
    log().record(Event::new(EventKind::Node, &options.name, STARTED));
    let failures = config::record(data_plane.active.subscribe(), log());
    tasks.spawn("config events", failures);
    let causes = InstanceCauses {
        catalog: data_plane.services.catalog.clone(),
        instances: data_plane.services.instances.clone(),
    };
    let verdicts = endpoints::record_health(health, causes.clone(), log());
    tasks.spawn("health events", verdicts);
    let ejections = endpoints::record_ejections(data_plane.proxy.clone(), log());
    tasks.spawn("ejection events", ejections);
    let managed = data_plane.certificates.clone();
    let renewals = certificates::record(node.certificates_part(), managed, log());
    tasks.spawn("certificate events", renewals);

    let (aged, old_fsyncs) = watch::channel(Vec::new());
    tasks.spawn(
        "fsync sampler",
        vitals::age_fsyncs(node.store_handle(), aged),
    );
    let (marked, had_three_voters) = watch::channel(false);
    let marker = three_voters::track(node.info.clone(), node.store_handle(), marked);
    tasks.spawn("voter marker", marker);
    let reports = node.reporters.local();
    reports.add_part(Arc::new(log()));
    reports.add_part(Arc::new(causes));
    reports.add_part(Arc::new(VitalsPart {
        workers: data_plane.proxy.liveness(),
        active: data_plane.active.subscribe(),
        store: node.store_handle(),
        election_timeout: options.timings.election_min,
        is_clean_start: data_plane.supervisor.is_clean_start(),
        crashes_ms: data_plane.supervisor.crashes_ms().to_vec(),
        started: std::time::Instant::now(),
        had_three_voters,
        old_fsyncs,
    }));
    reports.add_part(Arc::new(ChecksPart::new(
        options,
        data_plane.proxy.clone(),
        Arc::new(data_plane.data_keys.clone()),
        data_plane.dns.clone(),
        data_plane.active.subscribe(),
    )));
    let addresses = AddressBook {
        store: node.store_handle(),
        peers: node.gossip.peers(),
        identity: node.identity.as_ref().map(|it| it.local.clone()),
        services: data_plane.services.catalog.clone(),
    };
    let (info, proxy) = (node.info.clone(), data_plane.proxy.clone());
    reports.add_part(Arc::new(CheckupPart::new(info, proxy, backups, addresses)));
}
