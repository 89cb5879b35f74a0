//! The views of a team, which may read only some namespaces.
//!
//! Each is the ordinary view of what [`Scope`] leaves of the reports. All teams share one request
//! for each view, whatever their parameters, so they cannot add to the nodes' work.

use std::collections::BTreeMap;

use mesh_report::doctor::{Examination, Facts, NodeFacts, Refusal, examine_team};
use mesh_report::report::{FailureQuery, ReportRequest};
use mesh_report::scope::{NODE_ERROR, Scope};
use mesh_report::view::{
    Certificates, Doctor, Errors, Events, Explain, MissingNode, Origin, RolloutView,
    VersionSummary, ViewError,
};
use model::reason::Explanation;
use node_config::history::Access;
use node_config::scope;
use node_mesh::reports::Fetched;
use proxy_secrets::certificate_names;
use proxy_syntax::Diagnostic;
use store_mvcc::Caller;

use crate::views::context::{Context, ViewSources};
use crate::views::explain::{self, Explainer};
use crate::views::parameters::{Parameters, ROWS_MAX};
use crate::views::{certificates, doctor, errors, events, history, rollouts, settings, survey};

/// One team's view of the local state.
pub(super) struct Team<'a> {
    context: &'a Context,
    access: Access<'a>,
    pub(super) scope: Scope,
}

/// Every failure that the nodes keep, or in a large mesh the newest of each node.
pub(super) fn failures_request(context: &Context) -> ReportRequest {
    ReportRequest {
        failures: Some(FailureQuery {
            limit: failures_per_node(context),
            ..FailureQuery::default()
        }),
        ..ReportRequest::default()
    }
}

fn failures_per_node(context: &Context) -> usize {
    ROWS_MAX.div_ceil(context.status.nodes.len().max(1)) + 1
}

/// It has no checkup, for which nodes would dial each other.
pub(super) fn doctor_request() -> ReportRequest {
    ReportRequest {
        settings: true,
        certificates: true,
        symptoms: true,
        ..ReportRequest::default()
    }
}

impl<'a> Team<'a> {
    pub(super) fn new(context: &'a Context, caller: &Caller) -> Result<Self, ViewError> {
        let image = context.stored()?;
        Ok(Self {
            context,
            access: Access::new(image, caller),
            scope: scope::of(caller, image, &context.config),
        })
    }

    fn reports(&self, fetched: &Fetched) -> Fetched {
        let reports = fetched.reports.iter();
        let reports = reports.map(|(node, it)| (node.clone(), self.scope.report(it)));
        Fetched {
            reports: reports.collect(),
            missing: fetched.missing.clone(),
            unresponsive: fetched.unresponsive.clone(),
            ..Fetched::default()
        }
    }

    /// The parameters select from the visible text, so a search reveals nothing that is withheld.
    pub(super) fn errors(
        &self,
        mut origin: Origin,
        fetched: &Fetched,
        parameters: &Parameters,
    ) -> Result<Errors, ViewError> {
        let query = errors::query(self.context, parameters)?;
        let mut visible = self.reports(fetched);
        for report in visible.reports.values_mut() {
            report.failures.retain(|it| query.matches(it));
        }
        let limit = failures_per_node(self.context);
        let cut = (fetched.reports.iter()).filter(|(_, it)| it.failures.len() >= limit);
        origin.missing.extend(cut.map(|(node, _)| MissingNode {
            node: node.to_string(),
            reason: "has older failures, which only an administrator can list".to_owned(),
            unresponsive: Some(false),
        }));
        errors::build(origin, &visible, parameters)
    }

    pub(super) fn certificates(&self, origin: Origin, fetched: &Fetched) -> Certificates {
        certificates::build(
            self.context,
            origin,
            &self.reports(fetched),
            Some(&self.scope),
        )
    }

    pub(super) fn explain(
        &self,
        explainer: &Explainer,
        parameters: &Parameters,
    ) -> Result<Explain, ViewError> {
        explain::build(self.context, explainer, parameters, Some(&self.scope))
    }

    pub(super) fn events(
        &self,
        fetched: &Fetched,
        parameters: &Parameters,
    ) -> Result<Events, ViewError> {
        let versions = self.versions(events::VERSIONS_MAX);
        let mut stored = Vec::from_iter(versions.iter().map(events::version_event));
        stored.extend(self.rollouts(&versions).iter().flat_map(events::decisions));
        let reports = self.reports(fetched);
        let may_read = |key: &[u8]| self.access.may_read(key);
        events::merge(self.context, &stored, &reports, parameters, may_read)
    }

    pub(super) fn doctor(&self, sources: &ViewSources, origin: Origin, all: &Fetched) -> Doctor {
        let (context, scope, reports) = (self.context, &self.scope, self.reports(all));
        let config = &context.active.compiled.config;
        let services = config.services.values();
        let services = services.filter(|it| scope.namespaces.contains(&*it.name.namespace));
        let mut services = Vec::from_iter(services.map(|it| sources.services.describe(it)));
        settings::add_reports(&mut services, &reports);
        let mut settings = settings::facts(config, &reports);
        settings.retain(|it| scope.owns(&it.service));
        let changes = self.versions(survey::VERSIONS_MAX);
        let rollout = self.rollouts(&changes).into_iter().next();
        let facts = Facts {
            time_ms: context.origin.time_ms,
            began: sources.problems.began(),
            is_rollout_stuck: rollout.as_ref().is_some_and(|it| it.state == "paused"),
            rollout,
            changes,
            nodes: self.nodes(sources, &reports),
            certificates: certificates::rows(context, &reports, Some(scope)),
            uncovered_domains: self.uncovered_domains(),
            boundary_errors: self.boundary_errors(),
            services,
            settings,
            ..Facts::default()
        };
        let Examination { findings, problems } = examine_team(&facts, scope);
        let outcomes = findings.iter().map(|it| it.outcome);
        Doctor {
            origin,
            outcome: outcomes.max().unwrap_or_default(),
            findings,
            problems,
            can_stop: None,
        }
    }

    /// The newest versions that changed the team's resources, without the reasons of reverts.
    fn versions(&self, count: usize) -> Vec<VersionSummary> {
        let all = (self.context.image.iter()).flat_map(node_config::history::versions);
        let visible = all.rev().filter_map(|it| self.access.view(it));
        let summary = |mut version: node_config::history::Version| {
            version.reason.clear();
            history::summary(version)
        };
        visible.take(count).map(summary).collect()
    }

    /// The roll-outs of `versions`, newest first. Their reasons draw on all traffic.
    fn rollouts(&self, versions: &[VersionSummary]) -> Vec<RolloutView> {
        let is_own = |it: &RolloutView| versions.iter().any(|own| own.version == it.version);
        let visible = |rollout: RolloutView| RolloutView {
            version: rollout.version,
            state: rollout.state,
            ended_ms: rollout.ended_ms,
            actions: rollout.actions,
            reason: "see `skein rollout status`".to_owned(),
            ..RolloutView::default()
        };
        (rollouts::all(self.context).filter(is_own).map(visible)).collect()
    }

    fn nodes(&self, sources: &ViewSources, fetched: &Fetched) -> Vec<NodeFacts> {
        let reports = fetched.reports.iter();
        let reports = BTreeMap::from_iter(reports.map(|(node, it)| (node.as_str(), it)));
        let own = |all: Vec<Refusal>| {
            let own = all
                .iter()
                .filter(|it| self.scope.owns_resource(&it.resource));
            Vec::from_iter(own.map(|it| Refusal::new(&it.resource, NODE_ERROR)))
        };
        let visible = |node: NodeFacts| NodeFacts {
            symptoms: reports.get(&*node.name).and_then(|it| it.symptoms.clone()),
            is_down: node.is_down && !reports.contains_key(&*node.name),
            is_stale: node.is_stale,
            refusals: own(node.refusals),
            config_warnings: own(node.config_warnings),
            name: node.name,
            ..NodeFacts::default()
        };
        let nodes = survey::known_nodes(self.context, &sources.services);
        nodes.into_iter().map(visible).collect()
    }

    /// The errors' own messages may name the hosts and Listeners of other namespaces.
    fn boundary_errors(&self) -> Vec<Refusal> {
        let all = doctor::boundary_errors(self.context).into_iter();
        let own = all.filter(|it| self.scope.owns_resource(&it.resource));
        let cause = "it uses something outside its namespace without consent";
        let remedy = "ask the owner to share it, or an administrator for a grant";
        reworded(own, cause, remedy)
    }

    /// The warnings' own messages name the listener and its certificates.
    fn uncovered_domains(&self) -> Vec<Refusal> {
        let image = self.context.image.iter();
        let config = image.map(|it| self.context.config.at_least(it).checked.clone());
        let warnings = config.flat_map(|it| it.uncovered_domains(certificate_names));
        let own = warnings.filter(|it| self.scope.owns_resource(&it.resource));
        let cause = "a Listener has no certificate for this domain";
        let remedy = "ask its owner to add one, or set `listeners` to leave it out";
        reworded(own, cause, remedy)
    }
}

/// Keeps only the resource and the field of each diagnostic.
fn reworded(all: impl Iterator<Item = Diagnostic>, cause: &str, remedy: &str) -> Vec<Refusal> {
    let mut found = Vec::from_iter(all.map(|it| {
        let explanation = Explanation::new(format!("{}: {cause}", it.path), remedy);
        Refusal::explained(&it.resource, explanation)
    }));
    found.dedup();
    found
}
