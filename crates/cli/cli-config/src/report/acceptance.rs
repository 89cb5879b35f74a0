//! The refusal of an impact that is not accepted, and the warnings about it.

use cli_base::error::DiagnosticLine;
use mesh_report::impact::Impact;
use mesh_report::report::Effect;
use proxy_inspect::access::REMOVED_FIELD;

/// What a change would do if all its rows are [removals](is_removal).
pub(crate) const REMOVE_FIELDS: &str = "remove fields of the Defaults or a KeyPolicy";

/// Whether the row `id` is for a removed field. If that opens access, another row reports it.
pub(crate) fn is_removal(id: &str) -> bool {
    id.split('-').next() == Some(REMOVED_FIELD)
}

/// The flags that accept `ids`.
pub(crate) fn flags<'a>(ids: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(ids.into_iter().map(|id| format!("--accept {id}"))).join(" ")
}

/// Not an error, because a pipeline may run twice, and traffic may leave the sample.
pub(crate) fn unmatched(id: &str) -> DiagnosticLine {
    DiagnosticLine::from_text(format!(
        "--accept {id} matches no row that you can accept, and has no effect"
    ))
}

/// The part of `impact` for which a change is refused.
pub(super) fn blocking(impact: &Impact, counts_traffic: bool) -> Impact {
    let mut impact = impact.clone();
    if !counts_traffic {
        let access = &impact.access;
        (impact.unaccepted).retain(|id| access.iter().any(|it| it.id == *id));
        impact.omits_unaccepted &= impact.omitted_access > 0;
        impact.fails_other_namespaces = false;
        impact.outage = false;
    }
    impact
}

/// Why a change is refused, and how to accept it.
pub(crate) fn refusal(impact: &Impact) -> String {
    let ids = &impact.unaccepted;
    let opens = impact.access.iter().any(|it| ids.contains(&it.id));
    let fails = impact.rows.iter().any(|it| ids.contains(&it.id));
    let removes = |id: &String| is_removal(id);
    let harm = match (opens, fails) {
        (true, _) if ids.iter().all(removes) => REMOVE_FIELDS,
        _ if impact.fails_other_namespaces => "fail traffic of namespaces that you may not read",
        (true, true) => "open access, and fail or redirect traffic that succeeds today",
        (true, false) => "open access",
        (false, _) if impact.outage => "fail nearly all traffic that succeeds today",
        (false, false) if impact.omits_unaccepted => "have more impact than is listed",
        (false, false) if impact.opens_other_namespaces => {
            "open access in namespaces that you may not change"
        }
        (false, _) => "fail or redirect traffic that succeeds today",
    };
    let remedy = if impact.omits_unaccepted {
        "split it so that all rows are listed, or add --accept-impact".to_owned()
    } else if !ids.is_empty() {
        format!(
            "accept every row with --accept-impact, or add {}",
            flags(ids)
        )
    } else if impact.fails_other_namespaces || impact.opens_other_namespaces {
        "ask a user who may to pass --accept-impact".to_owned()
    } else {
        "add --accept-impact".to_owned()
    };
    let merge = match ids.iter().any(removes) {
        true => "`skein apply --merge` keeps the fields that a file omits; ",
        false => "",
    };
    format!("the change would {harm}; nothing was changed; {merge}if that is intended, {remedy}")
}

/// The warning about a change that goes ahead with harm that `--accept` does not name.
pub(super) fn warning(impact: &Impact) -> Option<String> {
    let ids = &impact.accepted;
    let (access, mut rows) = (impact.access.iter(), impact.rows.iter());
    let lost = Vec::from_iter(access.filter(|it| !it.grant && !ids.contains(&it.id)));
    let opens = impact.opens_other_namespaces || lost.iter().any(|it| !is_removal(&it.id));
    let fails = impact.fails_other_namespaces
        || rows.any(|it| it.effect == Effect::Fails && !ids.contains(&it.id));
    let harm = match (opens, fails) {
        (true, true) => "opens access, and fails or redirects traffic that succeeded until now",
        (true, false) => "opens access",
        (false, true) => "fails or redirects traffic that succeeded until now",
        (false, false) if impact.omits_unaccepted => "has more impact than is listed",
        (false, false) if !lost.is_empty() => "removes fields of the Defaults or a KeyPolicy",
        (false, false) => return None,
    };
    Some(format!("warning: the change {harm}"))
}
