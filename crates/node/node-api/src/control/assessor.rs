//! Assesses a validated change before it is committed: its warnings, the access that it opens, and
//! its impact on traffic.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use control_api::v1;
use mesh_identity::Role;
use mesh_report::impact::{Assessment, AssessmentResult, Impact, Replays};
use mesh_report::report::{ImpactRow, ReportRequest};
use model::{ConfigRevision, is_application_key};
use node_agents::feed;
use node_base::blocking;
use node_config::admission::{Confinement, DryRun};
use node_config::history::{self, Access, ChangeRequest};
use node_config::migration;
use node_config::staging::{record, series};
use node_mesh::reports::Reporters;
use node_observe::status::handle::StatusHandle;
use node_trust::identity::stored;
use parking_lot::Mutex;
use proxy_config::analysis::IndexedSet;
use proxy_config::migration::{migrate, readable_by_0_6, source_edition};
use proxy_config::resource::Spec;
use proxy_config::{Change, Kind, ResourceId};
use proxy_inspect::access::{Opening, opened};
use proxy_syntax::Diagnostic;
use rollout::Accepted;
use store_mvcc::{Caller, Image, KeyRange};
use tokio::time::Instant;

use crate::control::not_judged::ChangedFields;
use crate::control::precondition::has_effect;
use crate::control::proposals::{Proposer, SelectionCache};
use crate::control::verdict::{Acceptance, Intent, Opened, Verdict, list_access};
use crate::control::warnings::Review;

/// For dry runs and staged changes. An agent accepts messages of up to 4 MiB.
const THOROUGH: Budget = Budget {
    time: Duration::from_secs(10),
    timeout_share: 0.6,
    bytes: 3 << 20,
    // A staged node tests its new endpoints later. A dry run is not audited, so it must not scan ports.
    connect_time: Duration::ZERO,
};
/// For any other change. Its impact on traffic refuses it only if that is an outage.
const QUICK: Budget = Budget {
    time: Duration::from_millis(300),
    timeout_share: 0.2,
    bytes: 256 << 10,
    connect_time: Duration::from_millis(100),
};
/// The changed resources that an assessment names.
const RESOURCES_MAX: usize = 10;

/// Follows the names of the nodes in a preview.
const NO_REPLAY: &str = "can replay traffic only for a caller that may write";

/// What a replay may cost.
struct Budget {
    time: Duration,
    /// The part of the client's remaining time that it may take.
    timeout_share: f64,
    /// The size of one node's proposal.
    bytes: usize,
    /// The part of `time` for connecting to new endpoints.
    connect_time: Duration,
}

/// Assesses the change of one call.
pub(super) struct Assessor {
    pub(super) reporters: Reporters,
    pub(super) status: StatusHandle,
    pub(super) selections: Arc<Mutex<SelectionCache>>,
    pub(super) acceptance: Acceptance,
    /// When the client needs its response, if it has a timeout.
    pub(super) respond_by: Option<Instant>,
}

/// A change that has been planned, authorized and validated.
pub(super) struct Candidate {
    pub(super) image: Image,
    pub(super) caller: Caller,
    pub(super) changes: Vec<v1::Change>,
    pub(super) validated: DryRun,
    pub(super) is_dry_run: bool,
    /// A dry run by a caller that may not write.
    pub(super) is_preview: bool,
    pub(super) is_manual: bool,
    /// The version whose roll-out the change undoes.
    pub(super) ends_rollout: Option<ConfigRevision>,
}

/// The result of an assessment.
#[derive(Default)]
pub(super) struct Assessed {
    pub(super) warnings: Vec<Diagnostic>,
    /// `None` if no resource changes.
    pub(super) verdict: Option<Verdict>,
    pub(super) accepted: Vec<Accepted>,
    /// For the dashboard, if the change is worth showing.
    record: Option<Assessment>,
}

impl Assessed {
    /// The impact as the caller sees it; empty if there is no verdict.
    pub(super) fn impact_json(&self) -> Bytes {
        let json = self
            .verdict
            .as_ref()
            .map(|it| serde_json::to_vec(&it.impact));
        let json = json.transpose().expect("an impact is plain data");
        json.unwrap_or_default().into()
    }

    pub(super) fn is_refused(&self) -> bool {
        self.verdict.as_ref().is_some_and(|it| it.is_refused)
    }
}

impl Assessor {
    pub(super) async fn assess(&self, candidate: Candidate) -> Assessed {
        let candidate = Arc::new(candidate);
        let (reviewed, nodes) = (Arc::clone(&candidate), self.status.mesh_status().nodes);
        let warnings = blocking::run(move || reviewed.warnings(&nodes));
        let (warnings, replays) = tokio::join!(warnings, self.replay(&candidate));
        let acceptance = self.acceptance.clone();
        let mut assessed = match replays {
            Some(replays) => blocking::run(move || candidate.judge(&replays, &acceptance)).await,
            None => Assessed::default(),
        };
        assessed.warnings.extend(warnings);
        assessed
    }

    /// The refusal of a change that would take a Service from a command on an agent. Admission knows
    /// only the registered instances, and a worker has no port to register.
    pub(super) async fn confined_workers(&self, candidate: &Candidate) -> Option<String> {
        let DryRun { before, after, .. } = &candidate.validated;
        let configs = [before.resources(), after.resources()];
        let confinement = Confinement::of(&candidate.image, configs)?;
        let request = ReportRequest {
            settings: true,
            ..ReportRequest::default()
        };
        let reports = self.reporters.all(&request).await.reports;
        let errors = confinement.errors(|service| {
            let name = service.to_string();
            let running = (reports.iter()).filter(|(_, it)| it.running_services.contains(&name));
            running.map(|(node, _)| node.clone()).collect()
        });
        errors.first().map(ToString::to_string)
    }

    /// Keeps the assessment for the dashboard. `version` is set if the change was committed.
    pub(super) fn remember(
        &self,
        assessed: &mut Assessed,
        request: &ChangeRequest,
        version: Option<ConfigRevision>,
    ) {
        if let Some(assessment) = assessed.record.take() {
            self.reporters.local().assessments.record(Assessment {
                time_ms: record::unix_ms(SystemTime::now()),
                author: request.author.to_string(),
                message: request.message.clone(),
                version: version.map(|it| it.0),
                ..assessment
            });
        }
    }

    /// The time until the client needs its response.
    pub(super) fn time_left(&self) -> Option<Duration> {
        Some(self.respond_by?.saturating_duration_since(Instant::now()))
    }

    /// Returns `None` if no resource changes.
    async fn replay(&self, candidate: &Candidate) -> Option<Replays> {
        let Candidate {
            image, validated, ..
        } = candidate;
        (candidate.changes.iter()).find(|it| has_effect(it))?;
        // Trying out routes would reveal the sample's paths and users, which a reader cannot list.
        if candidate.is_preview {
            let mut replays = Replays::default();
            let nodes = self.status.mesh_status().nodes;
            for name in nodes.iter().filter_map(|it| it.name.parse().ok()) {
                replays.add(name, Err(NO_REPLAY.to_owned()));
            }
            return Some(replays);
        }
        let (budget, revision_min) = match record::current(image) {
            _ if !candidate.is_thorough() => (QUICK, ConfigRevision(0)),
            // The nodes that a roll-out holds back are one revision behind.
            Some(_) => (THOROUGH, history::preceding(image.config_revision())),
            None => (THOROUGH, image.config_revision()),
        };
        let share = self.time_left().map(|it| it.mul_f64(budget.timeout_share));
        let (start, time) = (
            Instant::now(),
            share.unwrap_or(budget.time).min(budget.time),
        );
        let (before, after) = (validated.before.resources(), validated.after.resources());
        // A changed Listener may be the new endpoint, and is not open yet.
        let changes_listener = (after.changed_since(before)).any(|it| it.kind == Kind::Listener);
        let proposer = Proposer {
            before: readable_by_0_6(before),
            after: readable_by_0_6(after),
            revision_min,
            connect_time: if changes_listener {
                Duration::ZERO
            } else {
                budget.connect_time
            },
            agents_get_all_secrets: migration::agents_get_all_secrets(image),
            bytes_max: budget.bytes,
            deadline: start + time / 2,
            cache: Arc::clone(&self.selections),
        };
        let (image, attached) = (image.clone(), self.reporters.attached_agents());
        let prepare = move || {
            let mut agents = stored::identities(&image);
            agents.retain(|it| it.role == Role::Agent && attached.binary_search(&it.name).is_ok());
            proposer.proposals(agents.iter().map(feed::target).collect())
        };
        let proposals = blocking::run(prepare).await;
        Some(self.reporters.replay(&proposals, start + time).await)
    }
}

impl Candidate {
    fn is_thorough(&self) -> bool {
        self.is_dry_run || self.validated.is_staged
    }

    /// Whether it only deletes, and not by pruning, which needs an owner.
    fn is_named_deletion(&self) -> bool {
        let mut effective = self.changes.iter().filter(|it| has_effect(it));
        self.is_manual && effective.all(|it| it.action() == v1::Action::Deleted)
    }

    fn warnings(&self, nodes: &[v1::NodeStatus]) -> Vec<Diagnostic> {
        let review = Review {
            image: &self.image,
            caller: &self.caller,
            before: &self.validated.before,
            after: &self.validated.after,
            changes: &self.changes,
            is_manual: self.is_manual,
            nodes,
        };
        review.warnings()
    }

    /// The access that the change opens. It needs no node and no traffic.
    fn opened(&self, access: &Access<'_>) -> Vec<Opened> {
        let DryRun { before, after, .. } = &self.validated;
        let with_permissions = |opening: Opening| {
            let key = opening.resource.key();
            Opened {
                is_visible: access.may_read(key.as_bytes()),
                may_accept: self.is_preview || access.controls(key.as_bytes()),
                row: opening.into(),
            }
        };
        // Undoing a roll-out is never refused, so what only that had protected does not count.
        let undo = (self.ends_rollout).and_then(|it| history::inverse(&self.image, it).ok());
        let mut base = before.resources().clone();
        base.apply(undo.iter().flatten().map(|it| Change {
            key: &it.key,
            value: it.after.as_deref(),
            mod_revision: 0,
        }));
        let base = migrate(&base, source_edition(before.resources()));
        let mut found = opened(IndexedSet::from(before).advanced_to(base), after);
        found.retain(|it| !self.deletes_unused_policy(&it.resource));
        found.into_iter().map(with_permissions).collect()
    }

    /// Whether `id` is a `KeyPolicy` that is deleted while its prefix has no key to be misread.
    fn deletes_unused_policy(&self, id: &ResourceId) -> bool {
        let DryRun { before, after, .. } = &self.validated;
        let Some(Spec::KeyPolicy(policy)) = before.resources().resource(id).map(|it| &it.spec)
        else {
            return false;
        };
        let range = KeyRange::prefix(policy.prefix.clone());
        after.resources().resource(id).is_none()
            && !self
                .image
                .live(&range)
                .any(|it| is_application_key(it.key()))
    }

    /// Judges only the access that the change opens.
    pub(super) fn judge_access(&self, acceptance: &Acceptance) -> Verdict {
        let intent = Intent {
            is_dry_run: self.is_dry_run,
            is_staged: false,
            is_named_deletion: false,
            acceptance,
        };
        let opened = self.opened(&Access::new(&self.image, &self.caller));
        let (impact, replays) = (Impact::default(), Replays::default());
        Verdict::new(impact, &replays, &opened, intent, |_| true)
    }

    fn judge(&self, replays: &Replays, acceptance: &Acceptance) -> Assessed {
        let intent = Intent {
            is_dry_run: self.is_dry_run,
            is_staged: self.validated.is_staged,
            is_named_deletion: self.is_named_deletion(),
            acceptance,
        };
        let (before, after) = (
            self.validated.before.resources(),
            self.validated.after.resources(),
        );
        let (mut impact, access) = (replays.merged(), Access::new(&self.image, &self.caller));
        let (opened, reads_all) = (self.opened(&access), access.reads_all());
        list_access(&mut impact, opened.iter());
        let fields = ChangedFields::new(before, (&self.validated.after).into());
        impact.not_judged_fields = fields.not_judged(replays, |_| true);
        let may_read = |namespace: &str| access.may_read_namespace(namespace);
        let is_visible =
            |row: &ImpactRow| reads_all || row.namespaces.iter().any(|it| may_read(it));
        let seen = match reads_all {
            true => impact.clone(),
            false => Impact {
                instances: replays.instances(may_read),
                not_judged_fields: fields.not_judged(replays, may_read),
                ..replays.limited_to(is_visible)
            },
        };
        let verdict = Verdict::new(seen, replays, &opened, intent, is_visible);
        let is_harmful = impact.fails() || impact.opens();
        let accepts_some = acceptance.all || !verdict.impact.accepted.is_empty();
        let result = match verdict.is_refused {
            _ if self.is_dry_run => AssessmentResult::DryRun,
            true => AssessmentResult::Refused,
            false if accepts_some && is_harmful => AssessmentResult::Accepted,
            false => AssessmentResult::Committed,
        };
        let changed = after.changed_since(before).take(RESOURCES_MAX);
        let is_notable = !self.is_preview && (self.is_thorough() || is_harmful);
        let mut assessed = Assessed {
            verdict: Some(verdict),
            record: is_notable.then(|| Assessment {
                resources: changed.map(|id| id.to_string()).collect(),
                resource_count: after.changed_since(before).count(),
                result,
                impact,
                ..Assessment::default()
            }),
            ..Assessed::default()
        };
        if intent.is_staged {
            let accepted = replays.failing().filter(|it| acceptance.covers(&it.id()));
            let expected = accepted.chain(replays.intended());
            assessed.accepted =
                series::accepted(before, after, expected.filter(|it| is_visible(it)));
        }
        assessed
    }
}
