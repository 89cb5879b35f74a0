//! Drives the reconciler and a real proxy from an in-memory source, without any store.

use std::net::TcpListener;

use model::MeshId;
use node_base::last_known_good::ConfigWriter;
use node_base::options::NodeOptions;
use node_base::state::event_log::EventLog;
use node_base::state::hold::Failure;
use node_config::safety::local::{LocalConfigs, unpin};
use proxy_config::{compile, parse_documents};
use proxy_secrets::PlaintextKeys;
use proxy_server::ProxyOptions;
use tokio::sync::{mpsc, oneshot};

use super::*;

const MESH: Option<MeshId> = Some(MeshId(7));
const TIMEOUT: Duration = Duration::from_secs(30);

/// Yields the updates sent to it. Each comes with a sender that is dropped once the reconciler has
/// processed it, that is, when it asks for the next one.
struct MemorySource {
    updates: mpsc::Receiver<(ConfigUpdate, oneshot::Sender<()>)>,
    in_progress: Option<oneshot::Sender<()>>,
    invalidations: watch::Sender<usize>,
}

impl ConfigSource for MemorySource {
    async fn next(&mut self) -> ConfigUpdate {
        self.in_progress = None;
        let Some((update, done)) = self.updates.recv().await else {
            return std::future::pending().await;
        };
        self.in_progress = Some(done);
        update
    }

    fn invalidate(&mut self) {
        self.invalidations.send_modify(|count| *count += 1);
    }
}

struct Fixture {
    updates: mpsc::Sender<(ConfigUpdate, oneshot::Sender<()>)>,
    invalidations: watch::Receiver<usize>,
    active: watch::Receiver<Arc<ActiveConfig>>,
    phase: watch::Sender<Phase>,
    proxy: Arc<ProxyServer>,
    supervisor: Arc<ConfigSupervisor>,
    _data_dir: tempfile::TempDir,
}

impl Fixture {
    /// Starts a reconciler whose last-known-good config is empty and has this revision.
    fn start(saved_revision: u64) -> Self {
        let options = NodeOptions::new("n1".parse().unwrap());
        let proxy_options = ProxyOptions {
            workers: 1,
            ..ProxyOptions::default()
        };
        let proxy = Arc::new(ProxyServer::start(proxy_options).unwrap());
        let (target, revision) = (options.target(), ConfigRevision(saved_revision));
        let compiled = compile(&ConfigSet::default(), &target, None, revision);
        let dns = dns::start(&options, &proxy, &compiled.config, Vec::new());
        let (sender, active) = watch::channel(Arc::new(ActiveConfig::from_disk(compiled, MESH)));
        let phase = watch::Sender::new(Phase::Running);
        let data_dir = tempfile::tempdir().unwrap();
        let supervisor = ConfigSupervisor::open(data_dir.path(), options.name, EventLog::default());
        let supervisor = Arc::new(supervisor);
        let reconciler = Reconciler {
            target,
            proxy: Arc::clone(&proxy),
            dns: Arc::new(dns),
            phase: PhaseHandle::new(&phase),
            data_key_changes: watch::channel(0).1,
            keys: Arc::new(PlaintextKeys),
            supervisor: Arc::clone(&supervisor),
            active: sender,
        };
        let (updates, receiver) = mpsc::channel(1);
        let source = MemorySource {
            updates: receiver,
            in_progress: None,
            invalidations: watch::Sender::new(0),
        };
        let invalidations = source.invalidations.subscribe();
        tokio::spawn(reconciler.run(source));
        Self {
            updates,
            invalidations,
            active,
            phase,
            proxy,
            supervisor,
            _data_dir: data_dir,
        }
    }

    /// Starts at an empty version 1, which is on disk for a pin or a quarantine to return to.
    fn with_fallback() -> Self {
        let fixture = Self::start(1);
        let writer = ConfigWriter::new(fixture.supervisor.data_dir().to_owned());
        writer
            .save(&ConfigSet::default(), MESH, ConfigRevision(1))
            .unwrap();
        fixture
    }

    /// Applies `update`, and reports failures until the node is back at its fallback.
    async fn quarantine(&self, update: ConfigUpdate) {
        self.send(update).await;
        until(|| {
            self.supervisor.fail(Failure::WorkerPanicked);
            self.serving() == (1, None)
        })
        .await;
    }

    /// Sends `update` and waits until it has been applied or ignored.
    async fn send(&self, update: ConfigUpdate) {
        let (done, processed) = oneshot::channel();
        assert!(self.updates.send((update, done)).await.is_ok());
        let _dropped = tokio::time::timeout(TIMEOUT, processed).await.unwrap();
    }

    /// The active revision, and the port of the endpoint that the proxy has for the cluster `web`.
    fn serving(&self) -> (u64, Option<u16>) {
        let cluster = self.proxy.cluster("default/web");
        let port = cluster.map(|cluster| cluster.endpoints[0].address.port());
        (self.active.borrow().revision().0, port)
    }
}

fn update(revision: u64, yaml: &str) -> ConfigUpdate {
    let revision = ConfigRevision(revision);
    let resources = parse_documents("test", yaml).unwrap().into_iter().collect();
    ConfigUpdate {
        mesh_id: MESH,
        revision,
        is_correction: false,
        canaries: Canaries::NONE,
        load: Box::new(move || LoadedConfig {
            revision,
            resources,
            linked: None,
            last_rollback: ConfigRevision::default(),
        }),
    }
}

/// A config with the cluster `web`, whose only endpoint has this port.
fn cluster(revision: u64, port: u16) -> ConfigUpdate {
    let yaml = format!("{{kind: Cluster, name: web, endpoints: ['127.0.0.1:{port}']}}");
    update(revision, &yaml)
}

fn correction(revision: u64, port: u16) -> ConfigUpdate {
    ConfigUpdate {
        is_correction: true,
        ..cluster(revision, port)
    }
}

async fn until(mut condition: impl FnMut() -> bool) {
    let polling = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling).await.unwrap();
}

#[tokio::test]
async fn applies_newer_revisions_and_ignores_the_rest() {
    let fixture = Fixture::start(3);
    fixture.send(cluster(2, 82)).await;
    assert_eq!(fixture.serving(), (3, None), "older than the saved config");
    fixture.send(cluster(3, 83)).await;
    assert_eq!(
        fixture.serving(),
        (3, Some(83)),
        "replaces the saved config"
    );
    fixture.send(cluster(3, 99)).await;
    assert_eq!(fixture.serving(), (3, Some(83)), "already applied");
    fixture.send(cluster(9, 89)).await;
    assert_eq!(fixture.serving(), (9, Some(89)));
    assert_eq!(*fixture.invalidations.borrow(), 0);
}

#[tokio::test]
async fn a_correction_or_another_mesh_applies_regardless_of_the_revision() {
    let fixture = Fixture::start(0);
    fixture.send(cluster(5, 85)).await;
    fixture.send(correction(5, 86)).await;
    assert_eq!(fixture.serving(), (5, Some(86)));

    let of_other_mesh = |revision| ConfigUpdate {
        mesh_id: Some(MeshId(8)),
        ..cluster(revision, 81)
    };
    fixture.send(of_other_mesh(0)).await;
    assert_eq!(fixture.serving(), (5, Some(86)), "that mesh has no config");
    fixture.send(of_other_mesh(1)).await;
    assert_eq!(fixture.serving(), (1, Some(81)));
    assert_eq!(*fixture.invalidations.borrow(), 1);
}

#[tokio::test]
async fn a_pin_outlasts_a_revert_and_does_not_bring_the_lost_version_back() {
    let fixture = Fixture::with_fallback();
    let data_dir = fixture.supervisor.data_dir();
    fixture.send(cluster(3, 83)).await;
    LocalConfigs::read(data_dir).unwrap().pin(1).unwrap();
    fixture.supervisor.read_instructions();
    until(|| fixture.serving() == (1, None)).await;
    fixture.send(correction(2, 92)).await;
    assert_eq!(fixture.serving(), (1, None), "still pinned");

    unpin(data_dir).unwrap();
    fixture.supervisor.read_instructions();
    until(|| fixture.serving().0 != 1).await;
    // This is processed after everything that the unpin causes.
    fixture.send(cluster(2, 92)).await;
    assert_eq!(fixture.serving(), (2, Some(92)));
}

#[tokio::test]
async fn a_revert_frees_the_number_of_a_quarantined_version() {
    let fixture = Fixture::with_fallback();
    fixture.quarantine(cluster(3, 83)).await;
    fixture.send(correction(2, 92)).await;
    until(|| fixture.active.borrow().hold.is_none()).await;
    assert_eq!(fixture.serving(), (2, Some(92)));
    fixture.send(cluster(3, 93)).await;
    assert_eq!(fixture.serving(), (3, Some(93)));
}

/// The reverted servers have reused the number before the agent reconnects.
#[tokio::test]
async fn a_correction_of_a_quarantined_version_applies_only_if_its_content_differs() {
    let fixture = Fixture::with_fallback();
    fixture.quarantine(cluster(2, 82)).await;
    fixture.send(correction(2, 82)).await;
    assert_eq!(fixture.serving(), (1, None), "still quarantined");
    fixture.send(correction(2, 92)).await;
    until(|| fixture.serving() == (2, Some(92))).await;
    assert_eq!(fixture.active.borrow().hold, None);
}

/// The agent has restarted on its fallback, so the servers see nothing to correct.
#[tokio::test]
async fn a_reused_number_is_not_quarantined_without_a_correction_either() {
    let fixture = Fixture::with_fallback();
    fixture.quarantine(cluster(2, 82)).await;
    fixture.send(cluster(2, 82)).await;
    assert_eq!(fixture.serving(), (1, None), "still quarantined");
    fixture.send(cluster(2, 92)).await;
    until(|| fixture.serving() == (2, Some(92))).await;
    assert_eq!(fixture.active.borrow().hold, None);
}

#[tokio::test]
async fn a_panic_keeps_the_previous_config_and_is_reported_until_the_next_revision() {
    let fixture = Fixture::start(0);
    fixture.send(cluster(1, 81)).await;
    for _ in 0..2 {
        let broken = ConfigUpdate {
            load: Box::new(|| panic!("on purpose")),
            ..cluster(2, 82)
        };
        fixture.send(broken).await;
    }
    assert_eq!(fixture.serving(), (1, Some(81)));
    assert_eq!(*fixture.invalidations.borrow(), 1, "it is not retried");
    let rejected = || fixture.active.borrow().compiled.rejected.clone();
    assert!(rejected()[0].message.contains("revision 2"));
    fixture.send(cluster(3, 83)).await;
    assert_eq!((fixture.serving(), rejected().len()), ((3, Some(83)), 0));
}

#[tokio::test]
async fn retries_a_listener_whose_port_was_in_use() {
    let mut fixture = Fixture::start(0);
    let blocker = TcpListener::bind("127.0.0.1:0").unwrap();
    let bind = blocker.local_addr().unwrap();
    let yaml = format!("{{kind: Listener, name: web, bind: '{bind}', protocol: http}}");
    fixture.send(update(1, &yaml)).await;
    assert_eq!(fixture.active.borrow().never_opened.len(), 1);
    drop(blocker);
    let opened = fixture.active.wait_for(|it| !it.has_failed_listeners());
    let active = tokio::time::timeout(TIMEOUT, opened).await.unwrap();
    assert!(active.unwrap().never_opened.is_empty());
}

#[tokio::test]
async fn applies_updates_during_the_drain_delay() {
    let fixture = Fixture::start(0);
    fixture.phase.send_replace(Phase::LameDuck);
    fixture.send(cluster(1, 81)).await;
    assert_eq!(fixture.serving(), (1, Some(81)));
}
