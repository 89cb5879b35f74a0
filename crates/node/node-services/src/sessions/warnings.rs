//! The warnings about this node's sessions, for `skein doctor`, the status and the events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_report::event::{Event, EventKind};
use mesh_report::view::Severity;
use node_base::state::event_log::EventLog;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Further warnings of one source, and further incidents, are dropped.
const MAX_WARNINGS: usize = 32;
const MAX_WARNING_CHARS: usize = 400;
/// How long an incident is listed after it last happened.
const INCIDENT_LIFETIME: Duration = Duration::from_secs(600);
/// The key of [`MISSING_WATCHER`], which no [`Source`] gets.
const MISSING_WATCHER_KEY: (Origin, u64) = (Origin::Watcher, 0);
const MISSING_WATCHER: &str = "`skein docker` has stopped, so its containers cannot make or receive \
    service calls; start it again, as with `systemctl start skein-docker`";

/// The current warnings, each as `problem; remedy`. A new one is also logged, and is an event.
#[derive(Default)]
pub struct Warnings {
    state: Mutex<State>,
    events: EventLog,
}

/// What has found a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// `skein docker`.
    Watcher,
    /// The node, or `skein run`.
    Node,
}

#[derive(Default)]
struct State {
    sources: BTreeMap<(Origin, u64), Vec<String>>,
    next_id: u64,
    /// Each with the time at which it expires.
    incidents: BTreeMap<String, Instant>,
}

/// Lists warnings until it is dropped.
pub(super) struct Source<'a> {
    warnings: &'a Warnings,
    key: (Origin, u64),
}

impl Warnings {
    pub fn list(&self, origin: Origin) -> Vec<String> {
        let state = self.lock();
        let incidents = state.incidents.keys().filter(|_| origin == Origin::Node);
        let sources = state.sources.range((origin, 0)..=(origin, u64::MAX));
        let lasting: BTreeSet<_> = sources.flat_map(|(_, texts)| texts).collect();
        incidents.chain(lasting).cloned().collect()
    }

    pub fn events(&self) -> Vec<Event> {
        self.events.recent()
    }

    pub(super) fn source(&self, origin: Origin) -> Source<'_> {
        let mut state = self.lock();
        if origin == Origin::Watcher {
            state.sources.remove(&MISSING_WATCHER_KEY);
        }
        state.next_id += 1;
        Source {
            warnings: self,
            key: (origin, state.next_id),
        }
    }

    /// Lists a warning until a watcher connects.
    pub(super) fn add_missing_watcher(&self) {
        let texts = vec![MISSING_WATCHER.to_owned()];
        self.lock().sources.insert(MISSING_WATCHER_KEY, texts);
        self.announce(MISSING_WATCHER);
    }

    /// Lists something that has happened, for a while.
    pub(super) fn add_incident(&self, text: &str) {
        let incidents = &mut self.lock().incidents;
        if let Some(time) = incidents.get_mut(text) {
            *time = Instant::now() + INCIDENT_LIFETIME;
        } else if incidents.len() < MAX_WARNINGS {
            incidents.insert(text.to_owned(), Instant::now() + INCIDENT_LIFETIME);
            self.announce(text);
        }
    }

    fn announce(&self, text: &str) {
        tracing::warn!(error = text, "a service needs attention");
        let event = Event::new(EventKind::Endpoint, "services", text);
        self.events.record(event.with_severity(Severity::Warning));
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.incidents.retain(|_, time| Instant::now() < *time);
        state
    }
}

impl Source<'_> {
    /// Replaces its warnings, and returns the new ones.
    pub(super) fn set(&self, texts: &[String]) -> Vec<String> {
        let mut texts: Vec<_> = texts
            .iter()
            .take(MAX_WARNINGS)
            .map(|it| one_line(it))
            .collect();
        let before = self.warnings.lock().sources.insert(self.key, texts.clone());
        let before = before.unwrap_or_default();
        texts.retain(|text| !before.contains(text));
        for text in &texts {
            self.warnings.announce(text);
        }
        texts
    }
}

impl Drop for Source<'_> {
    fn drop(&mut self) {
        self.warnings.lock().sources.remove(&self.key);
    }
}

/// Makes a holder's text short, and safe to print.
pub(super) fn one_line(text: &str) -> String {
    let printable = |it: char| if it.is_control() { ' ' } else { it };
    text.chars()
        .take(MAX_WARNING_CHARS)
        .map(printable)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_announced_once_and_ends_with_its_cause() {
        let warnings = Warnings::default();
        let source = warnings.source(Origin::Watcher);
        assert_eq!(source.set(&["a\x1b\nb".into()]), ["a  b"]);
        assert_eq!(source.set(&["a\x1b\nb".into(), "c".into()]), ["c"]);
        warnings.add_incident("lost");
        warnings.add_incident("lost");
        assert_eq!(warnings.list(Origin::Watcher), ["a  b", "c"]);
        assert_eq!(warnings.list(Origin::Node), ["lost"]);

        drop(source);
        warnings
            .lock()
            .incidents
            .insert("lost".into(), Instant::now());
        assert!(
            warnings.list(Origin::Watcher).is_empty() && warnings.list(Origin::Node).is_empty()
        );
        assert_eq!(warnings.events().len(), 3);
    }
}
