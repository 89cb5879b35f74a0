//! Collects the openings, gives each its id, and limits the work.

use std::collections::{BTreeMap, BTreeSet};

use mesh_report::impact::AccessRow;
use proxy_config::{ConfigSet, Kind, ResourceId};
use sha2::{Digest, Sha256};

/// The most examples and rules that one analysis evaluates. At the limit, an opening reports that
/// the rest was not examined.
pub const STEPS_MAX: usize = 500_000;
/// Checking this many conditions counts as one step.
pub(super) const CONDITIONS_PER_STEP: usize = 32;
/// The topic of the row for what was not examined.
pub(super) const UNEXAMINED: &str = "unexamined";
const ID_SUBJECT_BYTES_MAX: usize = 40;

/// Access that a change opens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opening {
    /// Names this opening and no other. It is the same in each run, and needs no quotes in a shell.
    pub id: String,
    /// What is opened, such as `shop.example.com/admin` or `Service/payments`.
    pub subject: String,
    /// How it is opened. It holds no credential and no header value.
    pub text: String,
    /// The resource that serves the subject.
    pub resource: ResourceId,
    /// A named caller gains access. Otherwise a protection is lost.
    pub is_grant: bool,
}

/// The row of an impact, which is the same from a server and offline.
impl From<Opening> for AccessRow {
    fn from(opening: Opening) -> Self {
        Self {
            id: opening.id,
            subject: opening.subject,
            text: opening.text,
            resource: opening.resource.to_string(),
            namespace: opening.resource.name.namespace.to_string(),
            grant: opening.is_grant,
        }
    }
}

/// A route that loses a protection.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OpenedRoute {
    pub(super) site: ResourceId,
    pub(super) index: usize,
    /// The site and the route that took the opened requests before.
    pub(super) former: Option<(ResourceId, usize)>,
    /// Whether the former route's conditions describe those requests better than this one's.
    pub(super) is_former_narrower: bool,
}

/// An opening without its subject.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gap {
    pub(super) is_grant: bool,
    /// The first word of the id.
    pub(super) topic: &'static str,
    pub(super) text: String,
}

impl Gap {
    pub(super) fn lost(topic: &'static str, text: impl Into<String>) -> Self {
        Self {
            is_grant: false,
            topic,
            text: text.into(),
        }
    }

    pub(super) fn grant(topic: &'static str, text: impl Into<String>) -> Self {
        Self::lost(topic, text).granted_if(true)
    }

    pub(super) fn granted_if(mut self, is_grant: bool) -> Self {
        self.is_grant |= is_grant;
        self
    }
}

/// The entries of `new` that `old` lacks.
pub(super) fn added<'a, T: PartialEq>(old: &'a [T], new: &'a [T]) -> impl Iterator<Item = &'a T> {
    new.iter().filter(move |it| !old.contains(it))
}

#[derive(Default)]
pub(super) struct Findings {
    rows: BTreeMap<(String, Gap, ResourceId), Sha256>,
    pub(super) routes: BTreeSet<OpenedRoute>,
    steps: usize,
}

impl Findings {
    /// Counts work, and returns `None` at the limit.
    pub(super) fn spend(&mut self, steps: usize) -> Option<()> {
        self.steps = self.steps.saturating_add(steps);
        (self.steps <= STEPS_MAX).then_some(())
    }

    /// Equal rows are merged. Each `extent` goes into the id, so that a wider opening with the same
    /// words has another one.
    pub(super) fn add(&mut self, resource: &ResourceId, subject: &str, gap: Gap, extent: &str) {
        let key = (subject.to_owned(), gap, resource.clone());
        let digest = self.rows.entry(key).or_default();
        digest.update(extent);
        digest.update("\n");
    }

    /// Adds rows whose subject is the resource itself.
    pub(super) fn add_all(&mut self, resource: &ResourceId, gaps: Vec<Gap>, extent: &str) {
        for gap in gaps {
            self.add(resource, &resource.to_string(), gap, extent);
        }
    }

    /// What was not examined needs acceptance only if the old config `was_protected`.
    pub(super) fn finish(
        mut self,
        after: &ConfigSet,
        changed: &[ResourceId],
        was_protected: impl FnOnce() -> bool,
    ) -> Vec<Opening> {
        if let Some(first) = changed.first().filter(|_| self.steps > STEPS_MAX) {
            let text = "is too large, so the rest was not examined; apply it in parts";
            let gap = Gap::lost(UNEXAMINED, text).granted_if(!was_protected());
            for id in changed
                .iter()
                .filter(|it| !matches!(it.kind, Kind::Secret | Kind::Settings))
            {
                let json = after
                    .resource(id)
                    .map(|it| it.canonical_json())
                    .unwrap_or_default();
                let extent = format!("{id} {}", String::from_utf8_lossy(&json));
                self.add(first, "the change", gap.clone(), &extent);
            }
        }
        let mut openings = Vec::new();
        for ((subject, gap, resource), mut digest) in self.rows {
            digest.update(format!("{resource}\n{subject}\n{}", gap.text));
            let digest = digest.finalize();
            let number = digest
                .iter()
                .take(5)
                .fold(0_u64, |all, it| (all << 8) | u64::from(*it));
            let words = subject.split(|it: char| !it.is_ascii_alphanumeric() && it != '.');
            let mut name = Vec::from_iter(words.filter(|it| !it.is_empty())).join("-");
            name.truncate(ID_SUBJECT_BYTES_MAX);
            openings.push(Opening {
                id: format!("{}-{}-{number:010x}", gap.topic, name.to_ascii_lowercase()),
                subject,
                text: gap.text,
                resource,
                is_grant: gap.is_grant,
            });
        }
        openings.sort_by_key(|it| it.is_grant);
        openings
    }
}
