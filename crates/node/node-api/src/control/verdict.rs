//! What a caller sees of an impact, and whether its change is refused.
//!
//! A namespace's writer can propose a route for any domain and path. If a dry run's result depended
//! on the traffic of other namespaces, even by one bit, the writer could spell out their URLs.

use std::collections::BTreeSet;

use mesh_report::impact::{AccessRow, Impact, ROWS_MAX, Replays};
use mesh_report::report::ImpactRow;

/// The rows that an error lists. It must fit into gRPC trailers.
const REFUSED_ROWS_MAX: usize = 10;

/// The impact that the caller has declared intended.
#[derive(Clone, Default)]
pub(crate) struct Acceptance {
    pub(crate) all: bool,
    pub(crate) ids: BTreeSet<String>,
}

/// What the caller asks for.
#[derive(Clone, Copy)]
pub(crate) struct Intent<'a> {
    pub(crate) is_dry_run: bool,
    pub(crate) is_staged: bool,
    /// The caller has named what to delete, and so expects its traffic to end.
    pub(crate) is_named_deletion: bool,
    pub(crate) acceptance: &'a Acceptance,
}

/// Opened access, with the caller's permissions on its resource.
pub(crate) struct Opened {
    pub(crate) row: AccessRow,
    pub(crate) is_visible: bool,
    pub(crate) may_accept: bool,
}

/// The response to the caller.
pub(crate) struct Verdict {
    pub(crate) impact: Impact,
    pub(crate) is_refused: bool,
}

impl Acceptance {
    pub(crate) fn covers(&self, id: &str) -> bool {
        self.all || self.ids.contains(id)
    }
}

impl Verdict {
    /// Decides by all rows, including those beyond the limit of `impact`, which is the caller's view
    /// of `replays`. The caller cannot accept an impact on other namespaces.
    pub(crate) fn new(
        mut impact: Impact,
        replays: &Replays,
        opened: &[Opened],
        intent: Intent<'_>,
        is_visible: impl Fn(&ImpactRow) -> bool,
    ) -> Self {
        let visible = || opened.iter().filter(|it| it.is_visible);
        list_access(&mut impact, visible());
        let (own, hidden): (Vec<_>, Vec<_>) = replays.failing().partition(|it| is_visible(it));
        let traffic = own.iter().map(|it| (it.id(), true));
        let access = visible().filter(|it| it.may_accept);
        let access = access.map(|it| (it.row.id.clone(), !it.row.grant));
        sort_ids(&mut impact, access, intent.acceptance);
        let loses_protection = !impact.unaccepted.is_empty() || impact.omits_unaccepted;
        sort_ids(&mut impact, traffic, intent.acceptance);
        impact.omits_unaccepted |= !intent.acceptance.all && replays.omits_failures(&is_visible);

        let is_foreign = |it: &Opened| !it.may_accept && !it.row.grant;
        impact.opens_other_namespaces = visible().any(is_foreign);
        // Smaller failures refuse only a staged change, so that retiring a route stays one command.
        impact.outage = !intent.is_staged
            && !intent.is_named_deletion
            && replays.is_outage(|it| is_visible(it) && !intent.acceptance.covers(&it.id()));
        let refuses = |it: &Impact| {
            let is_unaccepted = !it.unaccepted.is_empty() || it.omits_unaccepted;
            let fails_traffic = it.outage || (intent.is_staged && is_unaccepted);
            loses_protection || it.opens_other_namespaces || fails_traffic
        };
        let mut is_refused = refuses(&impact);
        // A change that is refused anyway is as good a probe as a dry run.
        if !intent.is_dry_run && !is_refused {
            impact.fails_other_namespaces = !hidden.is_empty();
            impact.opens_other_namespaces = opened.iter().any(is_foreign);
            is_refused = refuses(&impact) || (intent.is_staged && !hidden.is_empty());
        }
        Self { impact, is_refused }
    }

    /// The refusal of a rollback. It is an error, because a client of 0.6 takes any response to a
    /// rollback for success.
    pub(crate) fn rollback_refusal(&self) -> String {
        let impact = &self.impact;
        let rows = (impact.access.iter()).filter(|row| impact.unaccepted.contains(&row.id));
        let mut lines = Vec::from_iter(rows.take(REFUSED_ROWS_MAX).map(|row| {
            format!(
                "{} {}; if that is intended, add --accept {}",
                row.subject, row.text, row.id
            )
        }));
        if impact.omits_unaccepted || impact.unaccepted.len() > REFUSED_ROWS_MAX {
            let text = "it loses more protections; see --dry-run, and accept all with \
                        --accept-impact";
            lines.push(text.to_owned());
        }
        if impact.opens_other_namespaces {
            let text = "it opens access in namespaces that you may not change; ask a user who may";
            lines.push(text.to_owned());
        }
        lines.join("\n")
    }
}

/// Lists `opened` in `impact`, up to the limit.
pub(crate) fn list_access<'a>(impact: &mut Impact, opened: impl Iterator<Item = &'a Opened>) {
    impact.access = opened.map(|it| it.row.clone()).collect();
    impact.access.sort_by_key(|row| row.grant);
    impact.omitted_access = impact.access.len().saturating_sub(ROWS_MAX) as u64;
    impact.access.truncate(ROWS_MAX);
}

/// Sorts ids, each with whether its row needs acceptance, into the accepted and the unaccepted.
fn sort_ids(
    impact: &mut Impact,
    ids: impl Iterator<Item = (String, bool)>,
    acceptance: &Acceptance,
) {
    let listed = impact.rows.iter().map(|it| &it.id);
    let listed = BTreeSet::from_iter(listed.chain(impact.access.iter().map(|it| &it.id)));
    for (id, needs_acceptance) in ids {
        if acceptance.ids.contains(&id) {
            impact.accepted.insert(id);
        } else if needs_acceptance && !acceptance.all {
            if listed.contains(&id) {
                impact.unaccepted.insert(id);
            } else {
                impact.omits_unaccepted = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_report::report::{Effect, NodeImpact};

    use super::*;

    fn failing(namespace: &str, port: usize) -> ImpactRow {
        ImpactRow {
            effect: Effect::Fails,
            traffic: format!("port {port}"),
            namespaces: vec![namespace.to_owned()],
            ..ImpactRow::default()
        }
    }

    fn opened(namespace: &str, id: usize) -> Opened {
        Opened {
            row: AccessRow {
                id: id.to_string(),
                ..AccessRow::default()
            },
            is_visible: namespace != "bank",
            may_accept: namespace == "shop",
        }
    }

    /// The verdict for a writer of `shop`. Each word of `flags` is also an accepted id.
    fn judge(rows: &[ImpactRow], opened: &[Opened], flags: &str) -> Verdict {
        let impact = NodeImpact {
            is_sampling: true,
            total: rows.iter().map(|it| it.count).sum(),
            rows: rows.to_vec(),
            omitted_rows: flags.contains("truncated").into(),
            ..NodeImpact::default()
        };
        let mut replays = Replays::default();
        replays.add("n1".parse().unwrap(), Ok(impact));
        let acceptance = Acceptance {
            all: flags.contains("accept"),
            ids: flags.split(' ').map(str::to_owned).collect(),
        };
        let intent = Intent {
            is_dry_run: flags.contains("dry"),
            is_staged: flags.contains("staged"),
            is_named_deletion: flags.contains("delete"),
            acceptance: &acceptance,
        };
        let is_visible = |row: &ImpactRow| row.namespaces == ["shop"];
        Verdict::new(
            replays.limited_to(is_visible),
            &replays,
            opened,
            intent,
            is_visible,
        )
    }

    /// Whether the writer is refused, and whether it learns of other namespaces. For a staged change,
    /// traffic and access follow the same rules.
    fn decide(namespaces: &[&str], flags: &str) -> (bool, bool) {
        let rows = Vec::from_iter(namespaces.iter().map(|it| failing(it, 1)));
        let access = Vec::from_iter(namespaces.iter().map(|it| opened(it, 1)));
        let (traffic, access) = (judge(&rows, &[], flags), judge(&[], &access, flags));
        let decision = (traffic.is_refused, traffic.impact.fails_other_namespaces);
        assert_eq!(
            decision,
            (access.is_refused, access.impact.opens_other_namespaces)
        );
        decision
    }

    #[test]
    fn a_team_accepts_only_its_own_impact_and_learns_of_others_only_by_committing() {
        assert_eq!(decide(&["shop"], "dry staged"), (true, false));
        assert_eq!(decide(&["shop"], "staged accept"), (false, false));
        assert_eq!(decide(&["bank"], "dry staged"), (false, false));
        assert_eq!(decide(&["bank", "shop"], "staged"), (true, false));
        assert_eq!(decide(&["bank", "shop"], "staged accept"), (true, true));
    }

    #[test]
    fn an_unstaged_change_is_refused_for_a_lost_protection_but_not_for_traffic() {
        let rows = [failing("shop", 1), failing("bank", 1)];
        let verdict = judge(&rows, &[], "truncated");
        assert!(!verdict.is_refused && verdict.impact.fails_other_namespaces);
        assert!(judge(&rows, &[opened("shop", 1)], "").is_refused);
        assert!(!judge(&rows, &[opened("shop", 1)], "1").is_refused);
        assert!(judge(&[], &[opened("bank", 1)], "accept").is_refused);
        assert!(!judge(&[], &[opened("bank", 1)], "dry").is_refused);
    }

    #[test]
    fn an_outage_refuses_an_unstaged_change_unless_it_is_intended() {
        let unserved = |namespace: &str| ImpactRow {
            is_unserved: true,
            count: 100,
            ..failing(namespace, 1)
        };
        let own = [unserved("shop")];
        let id = own[0].id();
        for flags in ["", "dry"] {
            let verdict = judge(&own, &[], flags);
            assert!(verdict.is_refused && verdict.impact.outage);
            assert!(verdict.impact.unaccepted.contains(&id));
        }
        for flags in ["accept", "delete", id.as_str()] {
            assert!(!judge(&own, &[], flags).is_refused, "{flags}");
        }
        assert!(!judge(&[unserved("bank")], &[], "dry").impact.outage);
    }

    #[test]
    fn reading_another_namespace_does_not_allow_opening_it() {
        let verdict = judge(
            &[],
            &[opened("default", 1), opened("bank", 2)],
            "dry staged accept 1 2",
        );
        assert!(verdict.is_refused && verdict.impact.accepted.is_empty());
        assert_eq!(verdict.impact.access.len(), 1);
    }

    #[test]
    fn accepting_the_listed_rows_accepts_no_others() {
        let remains = |rows: &[ImpactRow], opened: &[Opened], flags: &str| {
            let ids = Vec::from_iter(judge(rows, opened, flags).impact.unaccepted).join(" ");
            judge(rows, opened, &format!("{flags} {ids}")).is_refused
        };
        let rows = Vec::from_iter((0..=ROWS_MAX).map(|it| failing("shop", it)));
        let access = Vec::from_iter((0..=ROWS_MAX).map(|it| opened("shop", it)));
        assert!(!remains(&rows[1..], &access[1..], "staged"));
        assert!(remains(&rows, &[], "staged") && remains(&[], &access, "staged"));
        assert!(remains(&rows[1..], &[], "staged truncated"));
        assert!(!remains(&rows, &access, "staged truncated accept"));
    }

    #[test]
    fn an_opening_is_refused_but_a_grant_is_not() {
        let mut access = [opened("shop", 1)];
        assert!(judge(&[], &access, "staged").is_refused);
        access[0].row.grant = true;
        assert!(!judge(&[], &access, "staged").is_refused);
    }
}
