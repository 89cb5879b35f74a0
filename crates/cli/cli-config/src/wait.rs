//! `skein apply --wait`: waits until every live node has applied a committed config.
//!
//! A timeout does not roll the config back.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use cli_base::client::options::duration;
use cli_base::client::queue;
use cli_base::client::session::Session;
use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::Output;
use cli_observe::status::state_label;
use control_api::v1;
use model::reason::{ConfigReason, is_store_failure};
use proxy_config::DEFAULT_NAMESPACE;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::changes::Change;
use crate::instances::InstanceWait;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a change to a host with `files` waits for the nodes to examine their roots.
const ROOTS_WAIT: Duration = Duration::from_secs(1);
/// How long the wait goes on for blocked nodes alone. An `unpin` takes a moment to show, and a store
/// may be about to open again.
const BLOCKED_WAIT: Duration = Duration::from_secs(5);

/// What a node names as the refused resource when it is pinned or has quarantined a version.
const WHOLE_CONFIG: &str = "config";

/// The `--wait` option.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct WaitFlag {
    /// Wait up to DURATION until every live node is SYNCED, and as long for each instance to take
    /// its Settings and be healthy [default: 30s]
    #[arg(
        id = "wait",
        long = "wait",
        value_name = "DURATION",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "30s",
        value_parser = duration
    )]
    pub(crate) timeout: Option<Duration>,
}

/// The outcome of a successful wait.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Applied {
    /// The names of the live nodes.
    pub(crate) nodes: Vec<String>,
    /// Time since the change was acknowledged.
    pub(crate) waited_ms: u64,
    /// One for each instance that had to be killed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (nodes, ms) = (self.nodes.join(", "), self.waited_ms);
        write!(f, "applied on {nodes} after {ms} ms")
    }
}

/// How far the nodes are in applying a config revision.
#[derive(Debug, PartialEq, Eq)]
enum Progress {
    /// All live nodes, listed by name, have applied it.
    Applied(Vec<String>),
    /// Some nodes have not applied it yet; `behind` describes each.
    Waiting { behind: Vec<String>, live: usize },
    /// The only nodes that have not applied it cannot do so; the text describes them.
    Blocked(String),
    /// Some nodes rejected a resource and kept its previous version.
    Rejected(Vec<DiagnosticLine>),
}

/// Waits until all live nodes are SYNCED at `config_revision` or later, and then for the instances
/// whose Settings or probe are among `changes`.
pub(crate) async fn wait(
    session: &Session,
    config_revision: u64,
    changes: &[Change],
    is_rollback: bool,
    timeout: Duration,
    output: &mut Output<'_>,
) -> Result<Applied, CommandError> {
    let started = Instant::now();
    let mut last_note = String::new();
    let mut blocked_since: Option<Instant> = None;
    loop {
        let was_blocked_since = blocked_since.take();
        let missing = match queue::status_for(session, config_revision)
            .await
            .map(|status| progress(&without_unrelated(status, changes), config_revision))
        {
            Ok(Progress::Applied(nodes)) => {
                let instances = InstanceWait {
                    session,
                    config_revision,
                    live_nodes: &nodes,
                    is_rollback,
                    timeout,
                };
                let warnings = Box::pin(instances.run(changes, output)).await?;
                let waited_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
                return Ok(Applied {
                    nodes,
                    waited_ms,
                    warnings,
                });
            }
            Ok(Progress::Rejected(lines)) => return Err(rejection(config_revision, lines)),
            Ok(Progress::Blocked(nodes)) => {
                let since = was_blocked_since.unwrap_or_else(Instant::now);
                if since.elapsed() >= BLOCKED_WAIT {
                    let lines = vec![DiagnosticLine::from_text(nodes)];
                    return Err(rejection(config_revision, lines));
                }
                blocked_since = Some(since);
                nodes
            }
            Ok(Progress::Waiting { behind, live }) => {
                let note = format!("waiting for {} of {live} nodes", behind.len());
                if note != last_note {
                    output.step(&note);
                    last_note = note;
                }
                behind.join(", ")
            }
            Err(error) => error.message,
        };
        if started.elapsed() + POLL_INTERVAL > timeout {
            let seconds = timeout.as_secs_f32();
            return Err(CommandError::new(
                ErrorKind::NotApplied,
                format!(
                    "config revision {config_revision} was committed, but is not applied on \
                     every node after {seconds} s ({missing}); follow the progress with `skein \
                     status`"
                ),
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn rejection(config_revision: u64, diagnostics: Vec<DiagnosticLine>) -> CommandError {
    let message = format!(
        "config revision {config_revision} was committed, but not every node could apply it"
    );
    CommandError {
        diagnostics,
        ..CommandError::new(ErrorKind::NotApplied, message)
    }
}

/// The `files` roots that nodes cannot serve at `config_revision`, if `changes` has any.
pub(crate) async fn root_warnings(
    session: &Session,
    config_revision: u64,
    changes: &[Change],
) -> Vec<DiagnosticLine> {
    let mut lines = Vec::new();
    if !changes.iter().any(has_files) {
        return lines;
    }
    let polling = async {
        while let Ok(status) = queue::status_for(session, config_revision).await {
            lines = unusable_roots(&status, config_revision);
            if !matches!(progress(&status, config_revision), Progress::Waiting { .. }) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(ROOTS_WAIT, Box::pin(polling)).await;
    lines
}

fn has_files(change: &Change) -> bool {
    #[derive(Default, Deserialize)]
    struct Host {
        routes: Vec<Route>,
    }
    #[derive(Deserialize)]
    struct Route {
        files: Option<IgnoredAny>,
    }
    let mut routes = change.versions::<Host>().flat_map(|it| it.routes);
    routes.any(|it| it.files.is_some())
}

fn unusable_roots(status: &v1::StatusResponse, config_revision: u64) -> Vec<DiagnosticLine> {
    let mut lines = Vec::new();
    for node in &status.nodes {
        let refused = node
            .refused
            .iter()
            .filter(|it| reason(it) == ConfigReason::FilesRoot);
        let refused = refused.map(|it| (&it.resource, &it.fault));
        // A node warns about a virtual host only for its roots.
        let warnings = node
            .warnings
            .iter()
            .filter(|it| it.about.starts_with("VirtualHost/"));
        for (resource, error) in refused.chain(warnings.map(|it| (&it.about, &it.fault))) {
            if node.config_revision >= config_revision {
                let text = format!("{}: {resource}: {error}", node.name);
                lines.push(DiagnosticLine::from_text(text));
            }
        }
    }
    lines
}

/// Drops the refusals in namespaces that `changes` do not touch. Those are other writers' problems.
fn without_unrelated(mut status: v1::StatusResponse, changes: &[Change]) -> v1::StatusResponse {
    let scopes: Option<BTreeSet<_>> = changes.iter().map(Change::scope).collect();
    let Some(namespaces) = scopes.filter(|it| !it.is_empty()) else {
        return status;
    };
    let is_related = |name: &str| {
        let namespace = name.split_once('/').map_or(DEFAULT_NAMESPACE, |it| it.0);
        namespaces.contains(namespace)
    };
    for node in &mut status.nodes {
        let had_errors = !errors(node).is_empty();
        // The whole config has no kind.
        node.refused.retain(|it| {
            it.resource
                .split_once('/')
                .is_none_or(|it| is_related(it.1))
        });
        node.listeners.retain(|it| is_related(&it.name));
        if had_errors && errors(node).is_empty() && node.state() == v1::ConfigState::Refused {
            node.set_state(v1::ConfigState::Synced);
        }
    }
    status
}

fn progress(status: &v1::StatusResponse, config_revision: u64) -> Progress {
    // A node's progress is known only from its gossip.
    let is_seen = |node: &&v1::NodeStatus| {
        !matches!(
            node.state(),
            v1::ConfigState::Down | v1::ConfigState::Unspecified
        )
    };
    let live = || status.nodes.iter().filter(is_seen);
    // A node at an older revision may still report REFUSED for a problem that this change fixes.
    let arrived = |node: &&v1::NodeStatus| node.config_revision >= config_revision;
    let rejected: Vec<_> = live()
        .filter(arrived)
        .filter(|node| node.state() == v1::ConfigState::Refused)
        .flat_map(refusals)
        .collect();
    if !rejected.is_empty() {
        return Progress::Rejected(rejected);
    }
    let synced = |node: &&v1::NodeStatus| arrived(node) && node.state() == v1::ConfigState::Synced;
    let behind: Vec<_> = live()
        .filter(|node| !synced(node))
        .map(why_behind)
        .collect();
    match live().count() {
        0 => Progress::Waiting {
            behind: vec!["no node is known to be live".to_owned()],
            live: 1,
        },
        _ if behind.is_empty() => Progress::Applied(live().map(|node| node.name.clone()).collect()),
        _ if live().all(|node| synced(&node) || is_blocked(node, config_revision)) => {
            Progress::Blocked(behind.join(", "))
        }
        live => Progress::Waiting { behind, live },
    }
}

/// Whether the node has a failed store, is pinned, or has quarantined this revision.
fn is_blocked(node: &v1::NodeStatus, config_revision: u64) -> bool {
    let blocking = [
        ConfigReason::Pinned,
        ConfigReason::Quarantined(config_revision),
    ];
    let mut holds = node.refused.iter().filter(|it| it.resource == WHOLE_CONFIG);
    has_failed_store(node) || holds.any(|it| blocking.contains(&reason(it)))
}

fn reason(refusal: &v1::Refusal) -> ConfigReason {
    ConfigReason::decode(&refusal.reason, refusal.failed_version, &refusal.fault)
}

/// A node that is opening its store or rejoining also has no role, and may report other errors.
fn has_failed_store(node: &v1::NodeStatus) -> bool {
    node.store_failed
        .unwrap_or_else(|| is_store_failure(&node.store_fault))
}

fn why_behind(node: &v1::NodeStatus) -> String {
    let (name, state) = (&node.name, state_label(node.state()));
    let position = format!("{name} is {state} at {}", node.config_revision);
    match node.refused.iter().find(|it| it.resource == WHOLE_CONFIG) {
        Some(refusal) => format!("{position}: {}", refusal.fault),
        None if !node.store_fault.is_empty() => format!("{position}: {}", node.store_fault),
        None => position,
    }
}

fn errors(node: &v1::NodeStatus) -> Vec<String> {
    let refused = node.refused.iter();
    let refused = refused.map(|it| format!("{}: {}", it.resource, it.fault));
    let listeners = node.listeners.iter().filter(|it| !it.fault.is_empty());
    let listeners = listeners.map(|it| format!("Listener {}: {}", it.name, it.fault));
    refused.chain(listeners).collect()
}

fn refusals(node: &v1::NodeStatus) -> Vec<DiagnosticLine> {
    let mut texts = errors(node);
    if texts.is_empty() {
        texts.push("kept the previous version of a resource".to_owned());
    }
    let line = |text: String| DiagnosticLine {
        text: format!("{}: {text}", node.name),
        ..Default::default()
    };
    texts.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, state: v1::ConfigState, config_revision: u64) -> v1::NodeStatus {
        v1::NodeStatus {
            name: name.into(),
            state: state.into(),
            config_revision,
            ..Default::default()
        }
    }

    fn progress_of(nodes: Vec<v1::NodeStatus>) -> Progress {
        progress(
            &v1::StatusResponse {
                nodes,
                ..Default::default()
            },
            5,
        )
    }

    #[test]
    fn does_not_wait_for_nodes_that_are_down() {
        let nodes = vec![
            node("a", v1::ConfigState::Synced, 5),
            node("b", v1::ConfigState::Down, 4),
            node("c", v1::ConfigState::Synced, 6),
        ];
        assert_eq!(
            progress_of(nodes),
            Progress::Applied(vec!["a".into(), "c".into()])
        );
    }

    #[test]
    fn a_node_at_an_older_revision_is_behind_in_any_state() {
        let nodes = vec![
            node("a", v1::ConfigState::Synced, 4),
            node("b", v1::ConfigState::Refused, 4),
            node("c", v1::ConfigState::Synced, 5),
        ];
        let behind = vec!["a is SYNCED at 4".into(), "b is REFUSED at 4".into()];
        assert_eq!(progress_of(nodes), Progress::Waiting { behind, live: 3 });
        assert!(matches!(progress_of(Vec::new()), Progress::Waiting { .. }));
    }

    #[test]
    fn a_pinned_node_is_named_with_the_reason() {
        let mut pinned = node("a", v1::ConfigState::Refused, 3);
        pinned.refused.push(v1::Refusal {
            resource: "config".into(),
            fault: "pinned".into(),
            ..Default::default()
        });
        assert_eq!(why_behind(&pinned), "a is REFUSED at 3: pinned");
    }

    #[test]
    fn a_refusal_of_this_revision_ends_the_wait() {
        let refusal = v1::Refusal {
            resource: "Cluster/a".into(),
            fault: "bad; fix it".into(),
            ..Default::default()
        };
        let refusing = v1::NodeStatus {
            refused: vec![refusal],
            ..node("b", v1::ConfigState::Refused, 5)
        };
        let Progress::Rejected(diagnostics) =
            progress_of(vec![node("a", v1::ConfigState::Stale, 4), refusing])
        else {
            panic!("expected a rejection")
        };
        assert_eq!(diagnostics[0].text, "b: Cluster/a: bad; fix it");
    }

    #[test]
    fn nodes_that_cannot_follow_end_the_wait_after_the_others() {
        let held = |fault: &str| v1::NodeStatus {
            refused: vec![v1::Refusal {
                resource: "config".into(),
                fault: fault.into(),
                ..Default::default()
            }],
            ..node("a", v1::ConfigState::Refused, 3)
        };
        let without_store = v1::NodeStatus {
            role: v1::Role::None.into(),
            store_fault: "the store stopped: disk full".into(),
            ..node("a", v1::ConfigState::Stale, 3)
        };
        assert_eq!(
            why_behind(&without_store),
            "a is STALE at 3: the store stopped: disk full"
        );
        let rejoining = v1::NodeStatus {
            store_fault: "no leader is reachable".into(),
            ..without_store.clone()
        };
        assert!(matches!(
            progress_of(vec![rejoining]),
            Progress::Waiting { .. }
        ));
        let coded = |reason: ConfigReason| {
            let mut node = held("reworded");
            node.refused[0].reason = reason.code().into();
            node.refused[0].failed_version = reason.failed_version().unwrap_or_default();
            node
        };
        let failed = v1::NodeStatus {
            store_failed: Some(true),
            ..node("a", v1::ConfigState::Stale, 3)
        };
        for blocked in [
            coded(ConfigReason::Pinned),
            coded(ConfigReason::Quarantined(5)),
            failed,
            // From 0.6.
            held("pinned to version 3"),
            held("version 5 is quarantined"),
            without_store,
        ] {
            let beside = |at| vec![blocked.clone(), node("b", v1::ConfigState::Synced, at)];
            assert!(matches!(progress_of(beside(4)), Progress::Waiting { .. }));
            assert!(matches!(progress_of(beside(5)), Progress::Blocked(_)));
        }
        let earlier = vec![
            held("version 4 is quarantined"),
            coded(ConfigReason::Quarantined(4)),
        ];
        assert!(matches!(progress_of(earlier), Progress::Waiting { .. }));
    }
}
