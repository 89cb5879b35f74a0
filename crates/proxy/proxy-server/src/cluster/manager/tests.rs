//! Tests of when the cluster manager rebuilds endpoint sets, and of what waits for a rebuild.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use mesh_health::Health;
use model::ConfigRevision;
use proxy_config::compiled::TargetNode;
use proxy_config::{ConfigSet, compile, parse_documents};
use tokio::time::timeout;

use super::*;
use crate::cluster::upstream::Upstream;

const TIMEOUT: Duration = Duration::from_secs(10);

const HASHED: &str = "{kind: Cluster, name: web, balance: maglev, panic_threshold: 0,
  probe: {tcp: true}, endpoints: ['10.0.0.1:1', '10.0.0.2:1']}";

pub(crate) fn config(text: &str) -> Arc<CompiledConfig> {
    let documents = parse_documents("test", text).unwrap();
    let set: ConfigSet = documents.into_iter().collect();
    let target = TargetNode {
        node: "n1".parse().unwrap(),
        labels: BTreeMap::new(),
        proxy_ip: [127, 0, 0, 1].into(),
    };
    compile(&set, &target, None, ConfigRevision(1)).config
}

fn shared(config: &CompiledConfig) -> SharedClusters {
    let shared = |cluster: &Arc<Cluster>| (cluster.key.clone(), Arc::new(ClusterShared::new(1)));
    config.clusters.values().map(shared).collect()
}

fn unhealthy(config: &CompiledConfig, index: usize) -> Arc<HealthView> {
    let clusters = config.clusters.values().map(|cluster| {
        let verdict = (cluster.endpoints[index].address, Health::Unhealthy);
        (cluster.key.clone(), [verdict].into())
    });
    Arc::new(HealthView {
        version: 1,
        clusters: clusters.collect(),
    })
}

/// Reports when a build starts, and blocks it until the test releases it.
struct Gate {
    started: mpsc::Receiver<String>,
    proceed: mpsc::Sender<()>,
    builds: Arc<AtomicUsize>,
}

fn gated(sender: channel::Sender<UpdateLog>) -> (ClusterManager, Gate) {
    let (starts, started) = mpsc::channel();
    let (proceed, gate) = mpsc::channel::<()>();
    let builds = Arc::new(AtomicUsize::new(0));
    let count = builds.clone();
    let build_groups = move |cluster: &Cluster, availability: &Availability, zone: Option<&str>| {
        starts.send(cluster.name.to_string()).unwrap();
        gate.recv_timeout(TIMEOUT).unwrap();
        count.fetch_add(1, Ordering::Relaxed);
        EndpointGroups::new(cluster, availability, zone)
    };
    let manager = ClusterManager::start_with(sender, Box::new(build_groups)).unwrap();
    let gate = Gate {
        started,
        proceed,
        builds,
    };
    (manager, gate)
}

impl Gate {
    fn wait_started(&self) -> String {
        self.started.recv_timeout(TIMEOUT).unwrap()
    }

    fn release_one(&self) {
        self.proceed.send(()).unwrap();
    }
}

fn eligible(upstream: &Upstream) -> Vec<usize> {
    assert!(upstream.refresh().is_none(), "the endpoints are unchanged");
    upstream.eligible_now()
}

#[tokio::test]
async fn the_previous_table_serves_during_a_build_and_changes_are_coalesced() {
    let (sender, mut receiver) = channel::channel(UpdateLog::default());
    let (manager, gate) = gated(sender);
    let config = config(HASHED);
    let clusters = shared(&config);
    gate.release_one();
    let applying = timeout(TIMEOUT, manager.apply(&config, &clusters));
    applying.await.expect("the table is built");
    assert_eq!(gate.wait_started(), "web");
    let upstream = Upstream::new(clusters["default/web"].clone(), 0, None).unwrap();
    assert_eq!(eligible(&upstream), [0, 1]);
    receiver.borrow_and_update();

    manager.set_health(unhealthy(&config, 0));
    assert_eq!(gate.wait_started(), "web");
    // Many more changes arrive during the build.
    for round in 0..1000 {
        assert_eq!(eligible(&upstream), [0, 1]);
        manager.set_health(unhealthy(&config, round % 2));
    }
    gate.release_one();
    timeout(TIMEOUT, receiver.changed()).await.unwrap().unwrap();
    assert_eq!(eligible(&upstream), [1]);
    gate.wait_started();
    gate.release_one();
    timeout(TIMEOUT, receiver.changed()).await.unwrap().unwrap();
    assert_eq!(eligible(&upstream), [0]);
    // Applying the same config again needs no build.
    let applying = timeout(TIMEOUT, manager.apply(&config, &clusters));
    applying.await.expect("no build is needed");
    assert_eq!(gate.builds.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn a_health_change_reverted_before_its_build_costs_nothing() {
    let (sender, mut receiver) = channel::channel(UpdateLog::default());
    let (manager, gate) = gated(sender);
    let other = HASHED.replace("name: web", "name: api");
    let config = config(&format!("{HASHED}\n---\n{other}"));
    let clusters = shared(&config);
    gate.release_one();
    gate.release_one();
    let applying = timeout(TIMEOUT, manager.apply(&config, &clusters));
    applying.await.expect("both tables are built");
    let (_, _) = (gate.wait_started(), gate.wait_started());
    receiver.borrow_and_update();

    manager.set_health(unhealthy(&config, 0));
    gate.wait_started();
    // The other cluster is still queued, and its endpoints recover before it is rebuilt.
    manager.set_health(Arc::default());
    gate.release_one();
    gate.wait_started();
    gate.release_one();
    timeout(TIMEOUT, receiver.changed()).await.unwrap().unwrap();
    let applying = timeout(TIMEOUT, manager.apply(&config, &clusters));
    applying.await.expect("no build is needed");
    assert_eq!(gate.builds.load(Ordering::Relaxed), 4);
}

#[tokio::test]
async fn a_panic_affects_only_one_cluster() {
    let (sender, _news) = channel::channel(UpdateLog::default());
    let work = |cluster: &Cluster, availability: &Availability, zone: Option<&str>| {
        assert_ne!(
            cluster.name.to_string(),
            "bad",
            "this cluster fails to build"
        );
        EndpointGroups::new(cluster, availability, zone)
    };
    let manager = ClusterManager::start_with(sender, Box::new(work)).unwrap();
    let bad = HASHED.replace("name: web", "name: bad");
    let config = config(&format!("{HASHED}\n---\n{bad}"));
    let clusters = shared(&config);
    let applying = timeout(TIMEOUT, manager.apply(&config, &clusters));
    applying.await.expect("the manager survives the panic");
    assert!(Upstream::new(clusters["default/web"].clone(), 0, None).is_some());
    assert!(Upstream::new(clusters["default/bad"].clone(), 0, None).is_none());
}

#[test]
fn the_thread_exits_with_the_last_worker() {
    let (sender, worker) = channel::channel(UpdateLog::default());
    let manager = ClusterManager::start(sender, Executor::Threads).unwrap();
    let orders = Arc::downgrade(&manager.inbox);
    drop(worker);
    drop(manager);
    let deadline = Instant::now() + TIMEOUT;
    while orders.upgrade().is_some() {
        assert!(Instant::now() < deadline, "the thread did not exit");
        thread::yield_now();
    }
}

/// A health view with this verdict on each cluster's first endpoint.
fn verdict(config: &CompiledConfig, health: Health) -> Arc<HealthView> {
    let clusters = config.clusters.values().map(|cluster| {
        let verdict = (cluster.endpoints[0].address, health);
        (cluster.key.clone(), [verdict].into())
    });
    Arc::new(HealthView {
        version: 1,
        clusters: clusters.collect(),
    })
}

#[tokio::test]
async fn removing_the_health_check_discards_its_verdicts() {
    let (sender, _news) = channel::channel(UpdateLog::default());
    let manager = ClusterManager::start(sender, Executor::Threads).unwrap();
    let probed = config(HASHED);
    let clusters = shared(&probed);
    manager.set_health(unhealthy(&probed, 0));
    manager.apply(&probed, &clusters).await;
    let shared = clusters["default/web"].clone();
    let upstream = Upstream::new(shared.clone(), 0, None).unwrap();
    assert_eq!(eligible(&upstream), [1]);
    let unprobed = config(&HASHED.replace("probe: {tcp: true},", ""));
    assert!(unprobed.clusters.values().all(|web| web.probe.is_none()));
    manager.apply(&unprobed, &clusters).await;
    let upstream = Upstream::new(shared, 0, None).unwrap();
    assert_eq!(eligible(&upstream), [0, 1]);
}

#[tokio::test]
async fn consecutive_failures_eject_until_health_checks_see_a_recovery() {
    let (sender, mut receiver) = channel::channel(UpdateLog::default());
    let manager = ClusterManager::start(sender, Executor::Threads).unwrap();
    let config = config(&HASHED.replace("maglev", "maglev, outlier: {}"));
    let clusters = shared(&config);
    let applying = timeout(TIMEOUT, manager.apply(&config, &clusters));
    applying.await.expect("the table is built");
    let shared = clusters["default/web"].clone();
    let upstream = Upstream::new(shared.clone(), 0, None).unwrap();
    receiver.borrow_and_update();
    for status in [503, 503, 503, 503, 200, 500, 500, 500, 500, 500] {
        assert_eq!(eligible(&upstream), [0, 1]);
        upstream.record_response(0, status, Instant::now());
    }
    timeout(TIMEOUT, receiver.changed()).await.unwrap().unwrap();
    assert_eq!(eligible(&upstream), [1]);
    assert_eq!(shared.ejections.read().active.len(), 1);
    // Health checks see the endpoint fail and then recover.
    manager.set_health(verdict(&config, Health::Unhealthy));
    let applying = timeout(TIMEOUT, manager.apply(&config, &clusters));
    applying.await.expect("the verdict is applied");
    manager.set_health(verdict(&config, Health::Healthy));
    testkit::eventually("the release", || eligible(&upstream) == [0, 1]).await;
    assert_eq!(shared.ejections.read().active, []);
}

#[tokio::test]
async fn an_unhealthy_endpoint_is_no_substitute_for_an_outlier() {
    let (sender, _receiver) = channel::channel(UpdateLog::default());
    let manager = ClusterManager::start(sender, Executor::Threads).unwrap();
    let config = config(&HASHED.replace("maglev", "maglev, outlier: {}"));
    let clusters = shared(&config);
    manager.set_health(verdict(&config, Health::Unhealthy));
    manager.apply(&config, &clusters).await;
    let shared = clusters["default/web"].clone();
    let upstream = Upstream::new(shared.clone(), 0, None).unwrap();
    (0..5).for_each(|_| upstream.record_response(1, 500, Instant::now()));
    testkit::eventually("a skipped ejection", || {
        shared.ejections.read().overflows == 1
    })
    .await;
    assert_eq!(shared.ejections.read().active, []);
}

/// A cluster with `hold_new_endpoints` whose endpoints change. Endpoints are identified by port.
struct HoldingCluster {
    manager: ClusterManager,
    config: Arc<CompiledConfig>,
    clusters: SharedClusters,
    _updates: channel::Receiver<UpdateLog>,
}

impl HoldingCluster {
    fn config(ports: &[u16]) -> Arc<CompiledConfig> {
        let endpoints: Vec<_> = ports
            .iter()
            .map(|port| format!("10.0.0.1:{port}"))
            .collect();
        config(&format!(
            "{{kind: Cluster, name: web, endpoints: {endpoints:?}, \
             probe: {{tcp: true, hold_new_endpoints: true}}}}"
        ))
    }

    fn new() -> Self {
        let (sender, _updates) = channel::channel(UpdateLog::default());
        let config = Self::config(&[1]);
        Self {
            manager: ClusterManager::start(sender, Executor::Threads).unwrap(),
            clusters: shared(&config),
            config,
            _updates,
        }
    }

    async fn endpoints(&mut self, ports: &[u16]) -> Vec<u16> {
        self.config = Self::config(ports);
        self.in_use().await
    }

    async fn verdicts(&self, healthy: &[u16], unhealthy: &[u16]) -> Vec<u16> {
        let healthy = healthy.iter().map(|port| (port, Health::Healthy));
        let all = healthy.chain(unhealthy.iter().map(|port| (port, Health::Unhealthy)));
        let verdicts = all.map(|(port, health)| (([10, 0, 0, 1], *port).into(), health));
        self.manager.set_health(Arc::new(HealthView {
            version: 1,
            clusters: [("default/web".into(), verdicts.collect())].into(),
        }));
        self.in_use().await
    }

    async fn in_use(&self) -> Vec<u16> {
        self.manager.apply(&self.config, &self.clusters).await;
        let endpoint_set = self.clusters["default/web"].endpoint_set.newest().unwrap();
        let indices = endpoint_set
            .groups
            .group(EndpointGroups::ALL)
            .unwrap()
            .indices();
        let endpoints = &endpoint_set.cluster.endpoints;
        indices
            .map(|index| endpoints[index].address.port())
            .collect()
    }
}

#[tokio::test]
async fn a_new_endpoint_is_held_until_it_passes_and_never_again() {
    let mut web = HoldingCluster::new();
    assert_eq!(
        web.endpoints(&[1, 2]).await,
        [1, 2],
        "there are no verdicts at the start"
    );
    assert_eq!(web.verdicts(&[1], &[]).await, [1]);
    assert_eq!(web.verdicts(&[1, 2], &[]).await, [1, 2]);
    assert_eq!(web.endpoints(&[1, 2, 3]).await, [1, 2]);
    assert_eq!(
        web.verdicts(&[], &[]).await,
        [1, 2],
        "lapsed verdicts hold no endpoint back"
    );
    assert_eq!(web.verdicts(&[3], &[]).await, [1, 2, 3]);
    assert_eq!(web.endpoints(&[2, 3]).await, [2, 3]);
    assert_eq!(
        web.endpoints(&[1, 2, 3]).await,
        [2, 3],
        "an endpoint that returns is new"
    );
    assert_eq!(
        web.endpoints(&[4, 5]).await,
        [4, 5],
        "there are no other endpoints"
    );
}

#[tokio::test]
async fn held_endpoints_neither_cause_panic_nor_are_used_in_it() {
    let mut web = HoldingCluster::new();
    web.endpoints(&[1, 2, 3, 4, 5]).await;
    assert_eq!(web.verdicts(&[1], &[2, 3, 4, 5]).await, [1]);
    assert_eq!(web.verdicts(&[], &[1, 2, 3, 4, 5]).await, [1]);
}
