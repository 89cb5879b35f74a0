//! The problems of this node's latest survey, and the metric `skein_problem`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use mesh_report::event::Event;
use mesh_report::problem::{Key, Problem, Severity};
use mesh_report::tracker::Tracker;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

/// The longest subject in a label, in characters.
const LABEL_CHARS_MAX: usize = 200;

/// The open problems. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct OpenProblems(Arc<Mutex<Tracker>>);

impl OpenProblems {
    pub(crate) fn list(&self) -> Vec<Problem> {
        self.0.lock().problems().to_vec()
    }

    pub(crate) fn began(&self) -> BTreeMap<Key, u64> {
        let tracker = self.0.lock();
        tracker
            .problems()
            .iter()
            .map(|it| (it.key(), it.since_ms))
            .collect()
    }

    pub(crate) fn update(&self, problems: Vec<Problem>, now_ms: u64) -> Vec<Event> {
        self.0.lock().update(problems, now_ms)
    }
}

impl Collector for OpenProblems {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "1 for each problem that `skein doctor` lists; an agent has only its own";
        let mut metric =
            encoder.encode_descriptor("skein_problem", help, None, MetricType::Gauge)?;
        // Two subjects may have the same label.
        let series = self
            .list()
            .into_iter()
            .map(|it| ((it.code, label(&it.subject)), it.severity));
        for ((code, subject), severity) in BTreeMap::from_iter(series) {
            let severity = if severity == Severity::Error {
                "error"
            } else {
                "warning"
            };
            let labels = [
                ("code", &*code),
                ("severity", severity),
                ("subject", &subject),
            ];
            metric.encode_family(&labels)?.encode_gauge(&1_i64)?;
        }
        Ok(())
    }
}

/// The encoder escapes nothing, and a subject may be a file's name or come from an agent.
fn label(subject: &str) -> String {
    let plain = |it: char| {
        if it.is_control() || "\"\\".contains(it) {
            '_'
        } else {
            it
        }
    };
    subject.chars().take(LABEL_CHARS_MAX).map(plain).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_cannot_end_its_label() {
        assert_eq!(label("/etc/a \"b\"\\\n.pem"), "/etc/a _b___.pem");
    }
}
