//! Asks the node about names, and keeps its last answers for the time that it is away.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use proxy_dns::server::Answer;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The most questions that are queued for the session. Further ones wait.
const QUESTIONS_MAX: usize = 1024;
/// The most kept answers. At the limit those without records are dropped, or else any one.
const ANSWERS_MAX: usize = 4096;
/// How long a connected node gets before its last answer is used.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an absence is taken for a restart. It is less than the 10 s for which glibc waits.
const RESTART_GRACE: Duration = Duration::from_secs(8);
/// For how much of an absence the names that only the node knows wait. Later they fail at once, so
/// that resolvers go on to their other search domains.
const OUTAGE_GRACE: Duration = Duration::from_secs(30);
/// The most queries that wait for the node, which leaves the server capacity for outside names.
const WAITING_MAX: usize = 384;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A question for the node. If it is dropped, it is asked again.
#[derive(Debug)]
pub(crate) struct Question {
    pub(crate) name: String,
    pub(crate) reply: oneshot::Sender<Answer>,
}

#[derive(Debug)]
pub(crate) struct Directory {
    questions: mpsc::Sender<Question>,
    state: Mutex<State>,
    waiting: Semaphore,
}

#[derive(Debug)]
struct State {
    away_since: Option<Instant>,
    answers: HashMap<String, Answer>,
}

impl Directory {
    pub(crate) fn new() -> (Self, mpsc::Receiver<Question>) {
        let (questions, receiver) = mpsc::channel(QUESTIONS_MAX);
        let state = Mutex::new(State {
            away_since: Some(Instant::now()),
            answers: HashMap::new(),
        });
        let directory = Self {
            questions,
            state,
            waiting: Semaphore::new(WAITING_MAX),
        };
        (directory, receiver)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.state().away_since.is_none()
    }

    pub(crate) fn set_connected(&self, is_connected: bool) {
        let since = &mut self.state().away_since;
        *since = (!is_connected).then(|| since.unwrap_or_else(Instant::now));
    }

    /// The node's answer, or its last one if it is away or slow.
    pub(super) async fn latest(&self, name: &str) -> Option<Answer> {
        if self.is_connected()
            && let Ok(answer) = timeout(NODE_TIMEOUT, self.ask(name)).await
        {
            return Some(answer);
        }
        self.state().answers.get(name).cloned()
    }

    /// Waits for the node, unless it has been away for longer than a restart takes.
    pub(super) async fn after_restart(&self, name: &str) -> Option<Answer> {
        self.wait(name, RESTART_GRACE).await
    }

    pub(super) async fn after_outage(&self, name: &str) -> Option<Answer> {
        self.wait(name, OUTAGE_GRACE).await
    }

    async fn wait(&self, name: &str, grace: Duration) -> Option<Answer> {
        let _permit = self.waiting.try_acquire().ok()?;
        let since = self.state().away_since.unwrap_or_else(Instant::now);
        timeout_at(since + grace, self.ask(name)).await.ok()
    }

    async fn ask(&self, name: &str) -> Answer {
        loop {
            let (reply, answer) = oneshot::channel();
            let question = Question {
                name: name.into(),
                reply,
            };
            // A question that cannot be sent is dropped, which fails the wait below.
            drop(self.questions.send(question).await);
            match answer.await {
                Ok(Answer::Unavailable) | Err(_) => sleep(RETRY_DELAY).await,
                Ok(answer) => {
                    self.keep(name, answer.clone());
                    return answer;
                }
            }
        }
    }

    fn keep(&self, name: &str, answer: Answer) {
        let answers = &mut self.state().answers;
        if answers.len() >= ANSWERS_MAX && !answers.contains_key(name) {
            answers.retain(|_, it| matches!(it, Answer::Found(_) | Answer::Fallback(_)));
            if answers.len() >= ANSWERS_MAX {
                answers.extract_if(|_, _| true).next();
            }
        }
        answers.insert(name.into(), answer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_question_outlasts_a_session_and_its_answer_is_kept() {
        let (directory, mut questions) = Directory::new();
        assert_eq!(directory.latest("a").await, None);
        let (answer, ()) = tokio::join!(directory.after_outage("a"), async {
            drop(questions.recv().await);
            for answer in [Answer::Unavailable, Answer::Absent] {
                questions.recv().await.unwrap().reply.send(answer).unwrap();
            }
        });
        assert_eq!(answer, Some(Answer::Absent));
        assert_eq!(directory.latest("a").await, Some(Answer::Absent));
    }
}
