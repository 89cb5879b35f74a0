//! The tables of a change's impact: the access that it opens, and its effect on recent traffic.

use cli_base::output::escape;
use mesh_report::impact::{
    AccessRow, Impact, InstanceImpact, MergedRow, NotJudged, NotJudgedField,
};

use super::acceptance::is_removal;

/// A longer description of traffic does not widen the other rows.
const TRAFFIC_WIDTH_MAX: usize = 60;
/// The nodes that one line names. The JSON has all.
const NAMES_MAX: usize = 5;
/// The unjudged fields that are listed. The JSON has the others.
const FIELDS_MAX: usize = 20;
const ACCESS_HEADING: &str = "Access that this change opens";
const REMOVAL_HEADING: &str = "Fields that this change removes";

/// The headings, the rows, and what they leave out.
pub(super) fn lines(impact: &Impact) -> Vec<String> {
    let [removed, mut access] = access_tables(&impact.access);
    if impact.omitted_access > 0 {
        access.push(format!("and {} more rows", impact.omitted_access));
    }
    if impact.opens_other_namespaces {
        access.push("it opens access in namespaces that you may not change".to_owned());
    }
    let traffic = traffic(impact, !access.is_empty() || !removed.is_empty());
    [
        section(REMOVAL_HEADING, &removed),
        section(ACCESS_HEADING, &access),
        section(&impact.heading(), &traffic),
    ]
    .concat()
}

/// The tables of removed fields and opened access alone.
pub(crate) fn access_lines(rows: &[AccessRow]) -> Vec<String> {
    let [removed, access] = access_tables(rows);
    [
        section(REMOVAL_HEADING, &removed),
        section(ACCESS_HEADING, &access),
    ]
    .concat()
}

fn access_tables(rows: &[AccessRow]) -> [Vec<String>; 2] {
    let (removed, opened): (Vec<_>, Vec<_>) = rows.iter().partition(|it| is_removal(&it.id));
    [access_rows(&removed), access_rows(&opened)]
}

fn section(heading: &str, body: &[String]) -> Vec<String> {
    let heading = (!body.is_empty()).then(|| format!("{heading}:"));
    let indented = body.iter().map(|line| format!("  {line}"));
    heading.into_iter().chain(indented).collect()
}

fn access_rows(rows: &[&AccessRow]) -> Vec<String> {
    let width = width(rows.iter().map(|row| &row.subject));
    let line = |row: &&AccessRow| {
        let subject = escape::inline(&row.subject);
        let id = if row.grant { "" } else { row.id.as_str() };
        with_id(format!("{subject:width$}   {}", row.text), id)
    };
    rows.iter().map(line).collect()
}

fn with_id(line: String, id: &str) -> String {
    match id {
        "" => line,
        id => format!("{line}  [{id}]"),
    }
}

/// The width of a column, once its cells are escaped.
fn width<'a>(cells: impl Iterator<Item = &'a String>) -> usize {
    let widths = cells.map(|it| escape::inline(it).chars().count());
    widths
        .filter(|it| *it <= TRAFFIC_WIDTH_MAX)
        .max()
        .unwrap_or(0)
}

fn traffic(impact: &Impact, opens_access: bool) -> Vec<String> {
    let mut body = rows(&impact.rows);
    body.extend(impact.instances.iter().map(instances));
    if impact.omitted_rows > 0 {
        body.push(format!("and {} more rows", impact.omitted_rows));
    }
    let fields = &impact.not_judged_fields;
    body.extend(fields.iter().take(FIELDS_MAX).map(not_judged_field));
    if fields.len() > FIELDS_MAX {
        body.push(format!(
            "not judged: at least {} more fields",
            fields.len() - FIELDS_MAX
        ));
    }
    if impact.fails_other_namespaces {
        body.push("it fails traffic of namespaces that you may not read".to_owned());
    } else if impact.nodes > 0 {
        if body.is_empty() && !opens_access {
            body.push(format!(
                "no difference for {} requests and connections",
                impact.total
            ));
        }
        if impact.limited {
            body.push("not shown: namespaces that you may not read".to_owned());
        }
    }
    body.extend(impact.not_judged.iter().map(not_judged));
    body
}

fn rows(rows: &[MergedRow]) -> Vec<String> {
    let shares = rows.iter().map(|row| row.share_text().len());
    let share_width = shares.max().unwrap_or(0);
    let width = width(rows.iter().map(|row| &row.traffic));
    let line = |row: &MergedRow| {
        let (share, traffic) = (row.share_text(), escape::inline(&row.traffic));
        let line = format!("{share:share_width$}  {traffic:width$}  {}", row.outcome);
        with_id(line, &row.id)
    };
    rows.iter().map(line).collect()
}

fn instances(it: &InstanceImpact) -> String {
    let (named, rest) = it.nodes.split_at(it.nodes.len().min(NAMES_MAX));
    let nodes = match rest.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    };
    let noun = if it.count == 1 {
        "instance"
    } else {
        "instances"
    };
    format!(
        "{} {noun} of Service {} on {nodes} will {}",
        it.count, it.service, it.action
    )
}

fn not_judged_field(field: &NotJudgedField) -> String {
    let name = format!("{} {}", field.resource, field.path);
    format!("not judged: {}: {}", name.trim_end(), field.reason)
}

fn not_judged(NotJudged { reason, nodes }: &NotJudged) -> String {
    let (named, rest) = nodes.split_at(nodes.len().min(NAMES_MAX));
    let names = named.join(", ");
    match (named.len(), rest.len()) {
        (1, _) => format!("not judged: {names} {reason}"),
        (_, 0) => format!("not judged: each of {names} {reason}"),
        (_, more) => format!("not judged: each of {names} and {more} more {reason}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn no_difference_means_no_opening_and_no_unjudged_field() {
        let text = |mut impact: serde_json::Value| {
            impact["nodes"] = 1.into();
            lines(&serde_json::from_value(impact).unwrap()).join("\n")
        };
        assert!(text(json!({})).contains("no difference"));
        let field = json!({"resource": "Listener/web", "path": "bind", "reason": "idle"});
        let unjudged = text(json!({"not_judged_fields": [field]}));
        assert!(
            unjudged.ends_with(":\n  not judged: Listener/web bind: idle"),
            "{unjudged}"
        );
        let login = json!({"id": "a", "subject": "shop.test/admin", "text": "needs no login"});
        let grant =
            json!({"id": "b", "subject": "Service/db", "text": "web may call", "grant": true});
        let expected = "Access that this change opens:
  shop.test/admin   needs no login  [a]
  Service/db        web may call";
        assert_eq!(text(json!({"access": [login, grant]})), expected);
    }

    #[test]
    fn columns_align_and_paths_stay_text() {
        let row = |share: f64, traffic: &str, outcome: &str| json!({"share": share, "traffic": traffic, "outcome": outcome});
        let rows = [
            row(0.61, "port 8080", "no listener (was Listener/web)"),
            row(0.004, "GET shop.example.com/cart", "404 (was Cluster/cart)"),
            row(0.12, "web → payments", "denied by Authorization/payments"),
            row(0.01, "GET a/\x1b[2J\n", "404"),
        ];
        let down = json!([{"reason": "is down", "nodes": ["n3"]}]);
        let impact = json!({"window_secs": 900, "nodes": 2, "rows": rows, "not_judged": down});
        let expected = r"Impact on the traffic of the last 15 minutes:
  61 %   port 8080                  no listener (was Listener/web)
  0.4 %  GET shop.example.com/cart  404 (was Cluster/cart)
  12 %   web → payments             denied by Authorization/payments
  1.0 %  GET a/\x1b[2J\n            404
  not judged: n3 is down";
        assert_eq!(
            lines(&serde_json::from_value(impact).unwrap()).join("\n"),
            expected
        );
    }
}
