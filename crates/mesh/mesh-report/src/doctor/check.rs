//! What a check finds, and how the findings of all checks become one list of problems.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::facts::{Facts, NodeFacts};
use crate::problem::{Change, Code, OTHER_SUBJECTS, Problem, Severity, resource_subject};
use crate::view::{Finding, Outcome};

/// The most findings that one check lists.
pub(super) const FINDINGS_MAX: usize = 20;
/// The most subjects of one code, which bounds the series of the metric.
pub(super) const SUBJECTS_MAX: usize = 50;
/// The most nodes that a problem lists, and that its message names.
const NODES_MAX: usize = 100;
const NAMED_NODES_MAX: usize = 3;
/// A change is suspected if a problem begins within this time.
const SUSPECTED_MS: u64 = 10 * 60 * 1000;
/// The same for a problem that probes have found. They do not wait for traffic.
const PROBED_SUSPECTED_MS: u64 = 60 * 1000;

/// A finding, with what its problem needs.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) finding: Finding,
    code: Option<Code>,
    pub(super) nodes: Vec<String>,
    /// The resources, besides the subject, whose change could cause it.
    pub(super) related: Vec<String>,
    /// Whether failing probes account for it. No change of a related resource causes those.
    pub(super) is_probed: bool,
    pub(super) graph_node: Option<String>,
    /// The command to run next, if that of its code would not show the cause.
    pub(super) command: Option<String>,
}

impl Found {
    /// Sets the subject, which is otherwise the node, or the store.
    pub(super) fn about(&mut self, subject: impl Into<String>) -> &mut Self {
        self.finding.subject = Some(subject.into());
        self
    }

    fn severity(&self) -> Severity {
        match self.finding.outcome {
            Outcome::Failure => Severity::Error,
            _ if self.code.is_some_and(Code::is_error) => Severity::Error,
            Outcome::Warning => Severity::Warning,
            Outcome::Ok => Severity::Info,
        }
    }
}

/// What one check has found.
pub(super) struct Check {
    name: &'static str,
    pub(super) found: Vec<Found>,
}

impl Check {
    pub(super) fn new(name: &'static str) -> Self {
        let found = Vec::new();
        Self { name, found }
    }

    /// Adds a problem.
    pub(super) fn add(
        &mut self,
        code: Code,
        outcome: Outcome,
        node: Option<&NodeFacts>,
        message: String,
        remedy: &str,
    ) -> &mut Found {
        let found = self.advise(outcome, node, message, remedy);
        (found.code, found.finding.code) = (Some(code), Some(code.as_str().to_owned()));
        found.about(node.map_or("store", |it| &it.name))
    }

    /// Adds a problem of one node that only needs attention soon.
    pub(super) fn warn(
        &mut self,
        code: Code,
        node: &NodeFacts,
        message: String,
        remedy: &str,
    ) -> &mut Found {
        self.add(code, Outcome::Warning, Some(node), message, remedy)
    }

    /// Adds advice on how the mesh is set up. Nothing is broken, so only the doctor shows it.
    pub(super) fn advise(
        &mut self,
        outcome: Outcome,
        node: Option<&NodeFacts>,
        message: String,
        remedy: &str,
    ) -> &mut Found {
        let node = node.map(|it| it.name.clone());
        self.found.push_mut(Found {
            nodes: Vec::from_iter(node.clone()),
            finding: Finding {
                check: self.name.to_owned(),
                outcome,
                node,
                message,
                remedy: Some(remedy.to_owned()),
                ..Finding::default()
            },
            ..Found::default()
        })
    }

    /// Adds a finding with the message `passed`, unless there is another.
    pub(super) fn finish(mut self, passed: impl Into<String>) -> Self {
        if self.found.is_empty() {
            self.advise(Outcome::Ok, None, passed.into(), "")
                .finding
                .remedy = None;
        }
        self
    }

    /// The worst findings.
    pub(super) fn into_findings(mut self) -> Vec<Finding> {
        (self.found).sort_by_key(|it| Reverse((it.finding.outcome, it.severity())));
        let mut findings = Vec::from_iter(self.found.into_iter().map(|it| it.finding));
        let omitted = findings.split_off(findings.len().min(FINDINGS_MAX));
        findings.extend(omitted.first().map(|worst| Finding {
            check: self.name.to_owned(),
            outcome: worst.outcome,
            message: format!("and {} more", omitted.len()),
            ..Finding::default()
        }));
        findings
    }
}

/// One problem for each code and subject, however many nodes have it. The worst come first.
pub(super) fn problems(checks: &[Check], facts: &Facts) -> Vec<Problem> {
    let mut by_code: BTreeMap<Code, BTreeMap<&str, Vec<&Found>>> = BTreeMap::new();
    for found in checks.iter().flat_map(|it| &it.found) {
        if let (Some(code), Some(subject)) = (found.code, &found.finding.subject) {
            let subjects = by_code.entry(code).or_default();
            subjects.entry(subject).or_default().push(found);
        }
    }
    let mut all = Vec::new();
    for (code, subjects) in by_code {
        let each = subjects
            .iter()
            .filter_map(|(subject, found)| problem(code, subject, found, facts));
        let mut listed = Vec::from_iter(each);
        // The oldest keep their series, so that newer ones do not restart their alerts.
        listed.sort_by_key(|it| it.since_ms);
        let omitted = listed.split_off(listed.len().min(SUBJECTS_MAX));
        if let Some(worst) = omitted.iter().max_by_key(|it| it.severity) {
            let cause = format!(
                "{} more subjects have the problem {}",
                omitted.len(),
                worst.code
            );
            listed.push(Problem {
                code: worst.code.clone(),
                severity: worst.severity,
                subject: OTHER_SUBJECTS.to_owned(),
                since_ms: since_ms(code, OTHER_SUBJECTS, facts),
                message: cause.clone(),
                cause,
                remedy: worst.remedy.clone(),
                command: worst.command.clone(),
                ..Problem::default()
            });
        }
        all.append(&mut listed);
    }
    all.sort_by_key(|it| Reverse(it.severity));
    all
}

fn problem(code: Code, subject: &str, found: &[&Found], facts: &Facts) -> Option<Problem> {
    let worst = found.iter().min_by_key(|it| Reverse(it.finding.outcome))?;
    let mut nodes = Vec::from_iter(found.iter().flat_map(|it| &it.nodes).cloned());
    nodes.sort_unstable();
    nodes.dedup();
    let (cause, since_ms) = (&worst.finding.message, since_ms(code, subject, facts));
    let message = match (&worst.finding.node, nodes.len()) {
        (None, _) => cause.clone(),
        (Some(node), _) if code == Code::NodeDown => format!("node {node} {cause}"),
        (Some(node), 1) => format!("node {node}: {cause}"),
        (Some(_), _) => format!("nodes {}: {cause}", name_nodes(&nodes)),
    };
    nodes.truncate(NODES_MAX);
    // A command that runs on a machine needs a node's name.
    let server = (worst.finding.node.as_deref()).filter(|_| subject == "store");
    Some(Problem {
        code: code.as_str().to_owned(),
        severity: worst.severity(),
        subject: subject.to_owned(),
        nodes,
        since_ms,
        cause: cause.clone(),
        message,
        remedy: worst.finding.remedy.clone().unwrap_or_default(),
        command: (worst.command.clone()).unwrap_or_else(|| code.command(server.unwrap_or(subject))),
        change: suspected_change(subject, since_ms, found, facts),
        graph_node: found.iter().find_map(|it| it.graph_node.clone()),
    })
}

/// The newest change that was made shortly before the problem began, and that could cause it.
/// An operator responds with a rollback, which would restore the bad config if that change is itself
/// a rollback or has been rolled back. Such a change is not named, and neither is an older one.
fn suspected_change(
    subject: &str,
    since_ms: u64,
    found: &[&Found],
    facts: &Facts,
) -> Option<Change> {
    let unprobed = || found.iter().filter(|it| !it.is_probed);
    let is_related = |resource: &str| {
        resource == subject
            || unprobed()
                .flat_map(|it| &it.related)
                .any(|it| it == resource)
    };
    let delay_max = unprobed()
        .next()
        .map_or(PROBED_SUSPECTED_MS, |_| SUSPECTED_MS);
    let related = facts.changes.iter().filter(|version| {
        (version.changes.iter()).any(|it| is_related(&resource_subject(&it.resource)))
    });
    let change = related
        .clone()
        .find(|it| (since_ms.checked_sub(it.time_ms)).is_some_and(|delay| delay <= delay_max))?;
    let is_undone = related
        .filter(|it| it.version > change.version)
        .filter_map(|it| it.restored)
        .any(|restored| restored < change.version);
    if is_undone || change.restored.is_some() {
        return None;
    }
    Some(Change {
        version: change.version,
        time_ms: change.time_ms,
        author: change.author.clone(),
        message: change.message.clone(),
    })
}

fn since_ms(code: Code, subject: &str, facts: &Facts) -> u64 {
    let key = (code.as_str().to_owned(), subject.to_owned());
    facts.began.get(&key).copied().unwrap_or(facts.time_ms)
}

/// The first few names, and the number of the others.
pub(super) fn name_nodes(nodes: &[String]) -> String {
    match nodes.split_at(nodes.len().min(NAMED_NODES_MAX)) {
        (named, []) => named.join(", "),
        (named, others) => format!("{} and {} more", named.join(", "), others.len()),
    }
}

pub(super) fn failure_if(is_failure: bool) -> Outcome {
    match is_failure {
        true => Outcome::Failure,
        false => Outcome::Warning,
    }
}
