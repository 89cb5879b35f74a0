//! The table of a change's impact on recent traffic.

use cli_base::output::escape;
use mesh_report::impact::{Impact, InstanceImpact, MergedRow, NotJudged};

/// A longer description of traffic does not widen the other rows.
const TRAFFIC_WIDTH_MAX: usize = 60;
/// The nodes that one line names. The JSON has all.
const NAMES_MAX: usize = 5;

/// The heading, the rows, and what they leave out.
pub(super) fn lines(impact: &Impact) -> Vec<String> {
    let mut body = rows(&impact.rows);
    body.extend(impact.instances.iter().map(instances));
    if impact.omitted_rows > 0 {
        body.push(format!("and {} more rows", impact.omitted_rows));
    }
    if impact.fails_other_namespaces {
        body.push("it fails traffic of namespaces that you may not read".to_owned());
    } else if impact.nodes > 0 {
        if body.is_empty() {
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
    let indented = body.iter().map(|line| format!("  {line}"));
    [format!("{}:", impact.heading())]
        .into_iter()
        .chain(indented)
        .collect()
}

fn rows(rows: &[MergedRow]) -> Vec<String> {
    let shares = rows.iter().map(|row| row.share_text().len());
    let share_width = shares.max().unwrap_or(0);
    // Escape before measuring the widths.
    let widths = rows
        .iter()
        .map(|row| escape::inline(&row.traffic).chars().count());
    let width = widths
        .filter(|it| *it <= TRAFFIC_WIDTH_MAX)
        .max()
        .unwrap_or(0);
    let line = |row: &MergedRow| {
        let (share, traffic) = (row.share_text(), escape::inline(&row.traffic));
        format!("{share:share_width$}  {traffic:width$}  {}", row.outcome)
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
