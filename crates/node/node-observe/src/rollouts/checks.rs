//! The part of this node's report that holds its own checks of a staged change.
//!
//! The leader's request starts them, and the node keeps the results for any later leader.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use imbl::ordmap::DiffItem;
use mesh_report::report::{ChangeChecks, CheckFinding, Report, ReportRequest};
use model::ConfigRevision;
use node_base::blocking;
use node_base::last_known_good::previous::{self, KeptConfig};
use node_base::options::NodeOptions;
use node_base::state::active_config::ActiveConfig;
use node_mesh::reports::ReportPart;
use parking_lot::Mutex;
use proxy_config::compiled::CompiledConfig;
use proxy_config::migration::{migrate, source_edition};
use proxy_config::{Change, ConfigSet, DnsName, compile};
use proxy_dns::DnsDiscovery;
use proxy_secrets::PrivateKeys;
use proxy_server::{ChangeChecker, ChangedLogins, NodeNetwork, ProxyServer};
use service_local::owner::of_listener;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Outlasts the restart of an upstream.
const RETRY_TIME: Duration = Duration::from_secs(4);

/// Runs the checks of one change at a time.
pub struct ChecksPart {
    checker: ChangeChecker,
    data_dir: PathBuf,
    active: watch::Receiver<Arc<ActiveConfig>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The config that the node ran while it waited for the change.
    waited_with: Option<Arc<CompiledConfig>>,
    /// The checker for the newest roll-out, with the health at its start.
    prepared: Option<(ConfigRevision, ChangeChecker)>,
    run: Option<Run>,
}

struct Run {
    revision: ConfigRevision,
    results: watch::Receiver<ChangeChecks>,
    /// Logins are judged for as long as the leader asks.
    logins: Arc<OnceLock<ChangedLogins>>,
    /// Aborts the checks when it is dropped.
    _task: JoinSet<()>,
}

impl ReportPart for ChecksPart {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        let Some(&revision) = request.checks.get(&self.checker.node.node) else {
            return;
        };
        let active = self.active.borrow().clone();
        let mut state = self.state.lock();
        // Later, a repaired probe has already made the instances of other nodes healthy.
        if request.precedes_stages {
            let checker = ChangeChecker {
                earlier_health: self.checker.proxy.health(),
                ..self.checker.clone()
            };
            state.prepared = Some((revision, checker));
        }
        if active.revision() < revision {
            state.waited_with = Some(Arc::clone(&active.compiled.config));
        } else if state.run.as_ref().is_none_or(|it| it.revision < revision) {
            // Any other pair of configs would also differ in other changes.
            let is_adjacent = |it: &Arc<CompiledConfig>| {
                it.config_revision.0 + 1 == revision.0 && active.revision() == revision
            };
            let before = state.waited_with.take().filter(is_adjacent);
            let prepared = state.prepared.as_ref().filter(|it| it.0 == revision);
            let checker = prepared.map_or(&self.checker, |it| &it.1).clone();
            state.run = Some(self.start(checker, revision, before, active));
        }
        let run = state.run.as_ref().filter(|it| it.revision == revision);
        let results = run.map(|it| it.results.borrow().clone());
        let results = report.checks.insert(results.unwrap_or_default());
        if let Some(logins) = run.and_then(|it| it.logins.get()) {
            logins.report(&self.checker.proxy, results);
        }
    }
}

impl ChecksPart {
    pub fn new(
        options: &NodeOptions,
        proxy: Arc<ProxyServer>,
        keys: Arc<dyn PrivateKeys>,
        dns: Arc<DnsDiscovery>,
        active: watch::Receiver<Arc<ActiveConfig>>,
    ) -> Self {
        let checker = ChangeChecker {
            proxy,
            keys,
            node: options.target(),
            network: Arc::new(Network(dns)),
            retry_time: RETRY_TIME,
            earlier_health: Arc::default(),
        };
        Self {
            checker,
            data_dir: options.data_dir.clone(),
            active,
            state: Mutex::default(),
        }
    }

    /// Without `before`, as after a restart, the earlier config comes from the disk.
    fn start(
        &self,
        checker: ChangeChecker,
        revision: ConfigRevision,
        before: Option<Arc<CompiledConfig>>,
        active: Arc<ActiveConfig>,
    ) -> Run {
        let data_dir = self.data_dir.clone();
        let (after, node) = (Arc::clone(&active.compiled.config), checker.node.clone());
        let load = move || {
            let mut kept = previous::load(&data_dir).unwrap_or_default();
            kept.retain(|it| it.mesh_id == active.mesh_id);
            let undone = undo(active.compiled.applied(), revision, &kept)?;
            Some(compile(&undone, &node, Some(&active.compiled), revision).config)
        };
        let (sender, results) = watch::channel(ChangeChecks::default());
        let logins = Arc::new(OnceLock::new());
        let found = Arc::clone(&logins);
        let mut task = JoinSet::new();
        task.spawn(async move {
            match blocking::run(move || before.or_else(load)).await {
                Some(before) => {
                    found.get_or_init(|| ChangedLogins::between(&before, &after));
                    checker.run(before, after, &sender).await;
                }
                None => sender.send_modify(|it| {
                    let message = "the node has no earlier config to compare with".to_owned();
                    it.unverified.push(CheckFinding {
                        message,
                        ..CheckFinding::default()
                    });
                    (it.unverified_count, it.is_finished) = (1, true);
                }),
            }
        });
        Run {
            revision,
            results,
            logins,
            _task: task,
        }
    }
}

/// `current` without the change that this node got with `revision`.
fn undo(current: &ConfigSet, revision: ConfigRevision, kept: &[KeptConfig]) -> Option<ConfigSet> {
    let (earlier, later): (Vec<_>, Vec<_>) = kept.iter().partition(|it| it.revision < revision);
    let before = &earlier.into_iter().max_by_key(|it| it.revision)?.resources;
    let Some(after) = later.into_iter().min_by_key(|it| it.revision) else {
        // The change is not saved yet.
        let pairs = before.iter();
        let pairs = pairs.map(|(key, json)| (key.as_bytes(), json.as_bytes(), 0));
        return Some(migrate(&current.replaced(pairs), source_edition(current)));
    };
    let mut undone = current.clone();
    undone.apply(after.resources.diff(before).map(|item| {
        let (key, value) = match item {
            DiffItem::Add(key, json)
            | DiffItem::Update {
                new: (key, json), ..
            } => (key, Some(json.as_bytes())),
            DiffItem::Remove(key, _) => (key, None),
        };
        Change {
            key: key.as_bytes(),
            value,
            mod_revision: 0,
        }
    }));
    Some(migrate(&undone, source_edition(current)))
}

struct Network(Arc<DnsDiscovery>);

impl NodeNetwork for Network {
    fn is_listening(&self, mut address: SocketAddr) -> io::Result<bool> {
        if of_listener(address)?.is_some() {
            return Ok(true);
        }
        // A kernel without the `tcp_diag` module finds no socket at all.
        address.set_port(0);
        let control = TcpListener::bind(address)?;
        match of_listener(control.local_addr()?)? {
            Some(_) => Ok(false),
            None => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn resolves(&self, name: &DnsName) -> bool {
        self.0.status(name).is_some_and(|it| it.endpoints > 0)
    }
}

#[cfg(test)]
mod tests {
    use proxy_config::parse_documents;

    use super::*;

    /// A cluster for each port that is not 0.
    fn config(ports: [u16; 3]) -> ConfigSet {
        let used = ["a", "b", "c"].into_iter().zip(ports).filter(|it| it.1 > 0);
        let text = used.map(|(name, port)| {
            format!("{{kind: Cluster, name: {name}, endpoints: ['127.0.0.1:{port}']}}")
        });
        text.flat_map(|it| parse_documents("test", &it).unwrap())
            .collect()
    }

    fn kept(revision: u64, ports: [u16; 3]) -> KeptConfig {
        let config = config(ports);
        let pairs = config
            .resources()
            .map(|it| (it.key(), String::from_utf8(it.canonical_json()).unwrap()));
        KeptConfig {
            revision: ConfigRevision(revision),
            resources: pairs.collect(),
            ..KeptConfig::default()
        }
    }

    #[test]
    fn only_the_staged_change_is_undone() {
        let disk = [kept(6, [2, 2, 3]), kept(5, [2, 2, 1]), kept(4, [1, 0, 1])];
        let undone = |disk| undo(&config([2, 2, 3]), ConfigRevision(5), disk);
        for (disk, expected) in [(&disk[..], [1, 0, 3]), (&disk[2..], [1, 0, 1])] {
            assert!(
                undone(disk)
                    .unwrap()
                    .resources()
                    .eq(config(expected).resources())
            );
        }
        assert!(undone(&disk[..2]).is_none());
    }
}
