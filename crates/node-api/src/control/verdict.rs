//! What a caller sees of an impact, and whether its change is refused.
//!
//! A namespace's writer can propose a route for any domain and path. If a dry run's result depended
//! on the traffic of other namespaces, even by one bit, the writer could spell out their URLs.

use mesh_report::impact::{Impact, Replays};
use mesh_report::report::ImpactRow;

/// What the caller asks for.
#[derive(Clone, Copy)]
pub(crate) struct Intent {
    pub(crate) is_dry_run: bool,
    pub(crate) is_staged: bool,
    pub(crate) accepts_impact: bool,
}

/// The response to the caller.
pub(crate) struct Verdict {
    pub(crate) impact: Impact,
    pub(crate) is_refused: bool,
}

impl Verdict {
    /// For a caller that may see all of `impact`.
    pub(crate) fn of(impact: Impact, intent: Intent) -> Self {
        let is_refused = intent.is_staged && !intent.accepts_impact && impact.fails();
        Self { impact, is_refused }
    }

    /// For a caller that may read only some namespaces. It cannot accept an impact on the others.
    pub(crate) fn limited(
        replays: &Replays,
        intent: Intent,
        may_read: impl Fn(&str) -> bool,
    ) -> Self {
        let is_visible = |row: &ImpactRow| row.namespaces.iter().any(|it| may_read(it));
        let mut verdict = Self::of(replays.limited_to(is_visible), intent);
        verdict.impact.instances = replays.instances(&may_read);
        // A change that is refused anyway is as good a probe as a dry run.
        if !intent.is_dry_run && !verdict.is_refused && !replays.failing().all(is_visible) {
            verdict.impact.fails_other_namespaces = true;
            verdict.is_refused = intent.is_staged;
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use mesh_report::report::{Effect, NodeImpact};

    use super::*;

    /// Whether a writer of `shop` is refused, and whether it learns of other namespaces' traffic.
    fn decide(failing: &[&str], flags: &str) -> (bool, bool) {
        let row = |namespace: &&str| ImpactRow {
            effect: Effect::Fails,
            namespaces: vec![(*namespace).to_owned()],
            ..ImpactRow::default()
        };
        let impact = NodeImpact {
            is_sampling: true,
            rows: failing.iter().map(row).collect(),
            ..NodeImpact::default()
        };
        let mut replays = Replays::default();
        replays.add("n1".parse().unwrap(), Ok(impact));
        let intent = Intent {
            is_dry_run: flags.contains("dry"),
            is_staged: flags.contains("staged"),
            accepts_impact: flags.contains("accept"),
        };
        let verdict = Verdict::limited(&replays, intent, |it| it == "shop");
        (verdict.is_refused, verdict.impact.fails_other_namespaces)
    }

    #[test]
    fn a_team_accepts_only_its_own_impact_and_learns_of_others_only_by_committing() {
        assert_eq!(decide(&["shop"], ""), (false, false));
        assert_eq!(decide(&["shop"], "dry staged"), (true, false));
        assert_eq!(decide(&["shop"], "staged accept"), (false, false));
        assert_eq!(decide(&["bank"], "dry staged"), (false, false));
        assert_eq!(decide(&["bank", "shop"], "staged"), (true, false));
        assert_eq!(decide(&["bank", "shop"], "staged accept"), (true, true));
        assert_eq!(decide(&["bank"], ""), (false, true));
    }
}
