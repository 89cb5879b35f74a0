//! A self-contained HTML page that shows a run: each operation as a bar, over the faults.
//!
//! This module lays out the rows, and `timeline.html` draws them.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::history::{Call, Completion};

/// A run, ready to be drawn.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timeline {
    pub(crate) title: String,
    pub(crate) bars: Vec<Bar>,
    pub(crate) bands: Vec<Band>,
}

/// One operation.
#[derive(Debug, Clone)]
pub(crate) struct Bar {
    /// Rows are grouped by it.
    pub(crate) workload: String,
    pub(crate) process: u32,
    pub(crate) from: Duration,
    /// `None` if the outcome is unknown; the bar then extends to the next one in its row.
    pub(crate) until: Option<Duration>,
    pub(crate) outcome: Outcome,
    /// The tooltip text.
    pub(crate) details: String,
}

/// How an operation ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    Refused,
    Unknown,
}

/// One fault, from its injection until it was healed.
#[derive(Debug, Clone)]
pub(crate) struct Band {
    pub(crate) name: String,
    pub(crate) from: Duration,
    pub(crate) until: Duration,
}

/// Longer details are truncated, since reads of long lists would bloat the page.
const DETAILS_MAX: usize = 160;

impl Bar {
    /// The bar of a call.
    pub(crate) fn new<I: Debug, O: Debug>(workload: &str, call: &Call<I, O>) -> Self {
        let (until, outcome, result) = match &call.completion {
            Completion::Ok { at, output } => (Some(*at), Outcome::Done, format!("{output:?}")),
            Completion::Fail { at } => (Some(*at), Outcome::Refused, "refused".to_owned()),
            Completion::Unknown => (None, Outcome::Unknown, "unknown".to_owned()),
        };
        let details = format!("{:?} → {result}", call.input);
        Self {
            workload: workload.to_owned(),
            process: call.process,
            from: call.invoked,
            until,
            outcome,
            details: match details.char_indices().nth(DETAILS_MAX) {
                Some((end, _)) => format!("{}…", &details[..end]),
                None => details,
            },
        }
    }
}

/// Writes the page.
pub(crate) fn write(path: &Path, timeline: &Timeline) -> std::io::Result<()> {
    std::fs::write(path, page(timeline))
}

fn page(timeline: &Timeline) -> String {
    let rows: Vec<_> = rows(&timeline.bars)
        .iter()
        .map(|row| row_json(row))
        .collect();
    let bands = timeline.bands.iter();
    let bands = bands.map(|band| json!([micros(band.from), micros(band.until), band.name]));
    let data = json!({
        "title": timeline.title,
        "rows": rows,
        "bands": bands.collect::<Vec<_>>(),
    });
    // Escape `<`, so that the data cannot close the script element.
    let data = data.to_string().replace('<', "\\u003c");
    include_str!("timeline.html").replacen("\"DATA\"", &data, 1)
}

/// Arranges the bars in rows. A process that replaces another after an unknown outcome reuses its
/// row, so there is one row per client.
fn rows(bars: &[Bar]) -> Vec<Vec<&Bar>> {
    let mut processes: BTreeMap<(&str, u32), Vec<&Bar>> = BTreeMap::new();
    for bar in bars {
        processes
            .entry((&bar.workload, bar.process))
            .or_default()
            .push(bar);
    }
    let mut processes: Vec<_> = processes.into_values().collect();
    for bars in &mut processes {
        bars.sort_by_key(|bar| bar.from);
    }
    processes.sort_by_key(|bars| (bars[0].workload.as_str(), bars[0].from, bars[0].process));
    let end = |bar: &Bar| bar.until.unwrap_or(bar.from);
    let mut rows: Vec<Vec<&Bar>> = Vec::new();
    for bars in processes {
        let free = rows.iter_mut().filter(|row| {
            let last = row[row.len() - 1];
            last.workload == bars[0].workload && end(last) < bars[0].from
        });
        let free = free.min_by_key(|row| end(row[row.len() - 1]));
        match free {
            Some(row) => row.extend(bars),
            None => rows.push(bars),
        }
    }
    rows
}

/// The row's name, and each bar's start, end, outcome, process and details.
fn row_json(row: &[&Bar]) -> Value {
    let bar = |(index, bar): (usize, &&Bar)| {
        let next = row.get(index + 1).map(|next| micros(next.from));
        let until = bar.until.map(micros).or(next);
        json!([
            micros(bar.from),
            until,
            bar.outcome as u8,
            bar.process,
            bar.details
        ])
    };
    let bars: Vec<_> = row.iter().enumerate().map(bar).collect();
    json!([row[0].workload, bars])
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).expect("a run is shorter than half a million years")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bar(process: u32, from: u64, until: Option<u64>) -> Bar {
        let at = |time: u64| Duration::from_micros(time);
        let call = Call {
            process,
            invoked: at(from),
            input: "</script>",
            completion: match until {
                Some(until) => Completion::Ok {
                    at: at(until),
                    output: 1,
                },
                None => Completion::Unknown,
            },
        };
        Bar::new("register", &call)
    }

    #[test]
    fn a_replacement_process_reuses_the_row() {
        let bars = [
            bar(0, 0, None),
            bar(1, 0, Some(9)),
            bar(2, 5, Some(8)),
            bar(1, 10, Some(12)),
        ];
        let shape: Vec<Vec<_>> = rows(&bars)
            .iter()
            .map(|row| row.iter().map(|bar| bar.process).collect())
            .collect();
        assert_eq!(shape, [vec![0, 2], vec![1, 1]]);
        assert_eq!(
            row_json(&rows(&bars)[0])[1][0][1],
            5,
            "unknown until the next one"
        );
    }

    #[test]
    fn the_page_is_self_contained() {
        let band = Band {
            name: "kill".into(),
            from: Duration::ZERO,
            until: Duration::from_secs(1),
        };
        let timeline = Timeline {
            title: "seed 7".into(),
            bars: vec![bar(0, 0, Some(3))],
            bands: vec![band],
        };
        let page = page(&timeline);
        assert_eq!(page.matches("</script>").count(), 1);
        assert!(page.contains(r#""bands":[[0,1000000,"kill"]]"#));
        assert!(!page.contains("http"), "nothing is loaded from elsewhere");
    }
}
