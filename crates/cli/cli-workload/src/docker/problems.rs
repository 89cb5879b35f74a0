//! The current problems, which go to the log and to the node's status.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use service_local::protocol::{NodeMessage, RunMessage};
use tokio::sync::watch;

use crate::run::session::{Node, SessionError};

/// Further problems are only counted, so that the list fits into one message.
const MAX_REPORTED: usize = 30;
const MAX_PROBLEM_BYTES: usize = 500;
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// At most one problem for each subject.
#[derive(Clone, Default)]
pub(super) struct Problems(watch::Sender<BTreeMap<String, String>>);

/// The problem of one container or of the engine. Dropping it clears the problem.
pub(super) struct Problem {
    all: Problems,
    subject: String,
}

impl Problems {
    pub(super) fn of(&self, subject: &str) -> Problem {
        Problem {
            all: self.clone(),
            subject: subject.to_owned(),
        }
    }

    /// Also logs the node's absence, once for all containers.
    pub(super) async fn report_to(&self, node: &Node) -> Infallible {
        let mut logged = String::new();
        loop {
            let Err(error) = self.send_changes(node).await;
            if logged != error.to_string() {
                logged = error.to_string();
                tracing::warn!("{logged}");
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    async fn send_changes(&self, node: &Node) -> Result<Infallible, SessionError> {
        let mut channel = node.connect().await?;
        let mut changes = self.0.subscribe();
        changes.mark_changed();
        loop {
            tokio::select! {
                _ = changes.changed() => {
                    channel.send(&RunMessage::Problems { problems: self.list() })?;
                }
                message = channel.receive() => if let NodeMessage::Refused(refusal) = message? {
                    return Err(SessionError::Refused(refusal));
                },
            }
        }
    }

    fn list(&self) -> Vec<String> {
        let all = self.0.borrow();
        let mut list: Vec<_> = all.values().take(MAX_REPORTED).cloned().collect();
        if let more @ 1.. = all.len() - list.len() {
            list.push(format!(
                "the log of `skein docker` has {more} more problems"
            ));
        }
        list
    }
}

impl Problem {
    /// Logs the problem unless it is unchanged.
    pub(super) fn set(&self, text: &str) {
        let text = &text[..text.floor_char_boundary(MAX_PROBLEM_BYTES)];
        let text = text.replace(char::is_control, " ");
        let is_new = self.all.0.send_if_modified(|all| {
            all.insert(self.subject.clone(), text.clone()).as_ref() != Some(&text)
        });
        if is_new {
            tracing::warn!(parent: None, "{text}");
        }
    }

    pub(super) fn clear(&self) {
        let all = &self.all.0;
        all.send_if_modified(|all| all.remove(&self.subject).is_some());
    }
}

impl Drop for Problem {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_is_bounded_and_ends_with_its_subjects() {
        let problems = Problems::default();
        let subjects: Vec<_> = (0..100).map(|it| problems.of(&it.to_string())).collect();
        for subject in &subjects {
            subject.set(&"é\u{1b}\"".repeat(1000));
        }
        assert!(problems.list()[MAX_REPORTED].contains("70 more"));
        assert!(serde_json::to_vec(&problems.list()).unwrap().len() < 32 * 1024);
        drop(subjects);
        assert!(problems.list().is_empty());
    }
}
