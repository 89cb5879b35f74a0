//! Follows problems from one survey to the next, and reports when they begin and end.

use std::collections::BTreeMap;

use crate::event::{Event, EventKind};
use crate::problem::{Key, Problem, Severity};

/// How long a problem lasts before it is an event. A restart or an election takes less.
const RECORD_AFTER_MS: u64 = 15_000;

/// How long the end of a problem is remembered.
const ENDED_MS: u64 = 3_600_000;

/// The open problems.
#[derive(Debug, Default)]
pub struct Tracker {
    problems: Vec<Problem>,
    /// Those whose beginning was an event, with their worst severity so far.
    recorded: BTreeMap<Key, Severity>,
    /// When problems ended recently. One that returns may have lasted all along for another server,
    /// but its event must follow that of its end.
    ended: BTreeMap<Key, u64>,
}

impl Tracker {
    /// The result of the latest survey.
    pub fn problems(&self) -> &[Problem] {
        &self.problems
    }

    /// Takes the result of a survey, and returns the events that it causes.
    pub fn update(&mut self, problems: Vec<Problem>, now_ms: u64) -> Vec<Event> {
        let (mut before, mut events) = (std::mem::take(&mut self.recorded), Vec::new());
        for problem in &problems {
            let known = before.remove(&problem.key());
            if known.is_none() && now_ms.saturating_sub(problem.since_ms) < RECORD_AFTER_MS {
                continue;
            }
            if known < Some(problem.severity) {
                let earliest = self.ended.remove(&problem.key()).map_or(0, |it| it + 1);
                let time_ms = known.map_or(problem.since_ms, |_| now_ms).max(earliest);
                let event = event(problem.key(), &problem.message).with_severity(problem.severity);
                let version = problem.change.as_ref().map(|it| it.version);
                events.push(Event { version, ..event }.at(time_ms));
            }
            let worst = known.unwrap_or_default().max(problem.severity);
            self.recorded.insert(problem.key(), worst);
        }
        self.ended
            .retain(|_, it| now_ms.saturating_sub(*it) < ENDED_MS);
        self.ended
            .extend(before.keys().map(|key| (key.clone(), now_ms)));
        events.extend(before.into_keys().map(|key| event(key, "ended").at(now_ms)));
        self.problems = problems;
        events
    }
}

fn event(key: Key, text: &str) -> Event {
    let (code, subject) = key;
    let event = Event::new(EventKind::Problem, subject, format!("{code}: {text}"));
    let code = Some(code);
    Event { code, ..event }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_problem_begins_worsens_and_ends_once_and_a_short_one_is_no_event() {
        use Severity::{Error, Info, Warning};
        let mut tracker = Tracker::default();
        let mut step = |severity: Option<Severity>, since_ms, now_ms| {
            let problem = severity.map(|severity| Problem {
                severity,
                since_ms,
                ..Problem::default()
            });
            let events = tracker.update(Vec::from_iter(problem), now_ms);
            Vec::from_iter(events.iter().map(|it| (it.severity, it.time_ms)))
        };
        assert_eq!(step(Some(Error), 1_000, 15_999), []);
        assert_eq!(step(None, 0, 20_000), []);
        assert_eq!(step(Some(Warning), 30_000, 45_000), [(Warning, 30_000)]);
        assert_eq!(step(Some(Error), 30_000, 50_000), [(Error, 50_000)]);
        assert_eq!(step(Some(Warning), 30_000, 55_000), []);
        assert_eq!(step(Some(Error), 30_000, 60_000), []);
        assert_eq!(step(None, 0, 65_000), [(Info, 65_000)]);
        assert_eq!(step(None, 0, 70_000), []);
        assert_eq!(step(Some(Error), 30_000, 75_000), [(Error, 65_001)]);
    }
}
