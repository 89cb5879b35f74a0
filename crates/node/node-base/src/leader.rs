//! Runs a task only while this server is the leader.

use std::time::Duration;

use store_raft::{RaftStatus, Role, Store};
use tokio::sync::watch;

/// Runs `task` once for each term in which this server leads. Never returns.
///
/// The task returns when its [`Term`] has ended. It is not cancelled, so a write that is in flight
/// still gets its log line and its audit entry.
pub async fn while_leader<F: Future<Output = ()>>(store: &Store, task: impl FnMut(Term) -> F) {
    for_each_term(store.status_watch(), task).await;
}

/// One term in which this server leads.
pub struct Term<S = RaftStatus> {
    status: watch::Receiver<S>,
    number: u64,
}

/// A status that shows whether this server leads.
pub trait Leadership {
    fn leader_term(&self) -> Option<u64>;
}

impl Leadership for RaftStatus {
    fn leader_term(&self) -> Option<u64> {
        (self.role == Role::Leader).then_some(self.term)
    }
}

impl<S: Leadership> Term<S> {
    pub fn is_current(&self) -> bool {
        self.status.borrow().leader_term() == Some(self.number)
    }

    /// Sleeps for `duration`. Returns `false` as soon as the term has ended.
    pub async fn sleep(&self, duration: Duration) -> bool {
        tokio::time::timeout(duration, self.ended()).await.is_err()
    }

    /// Waits until the term has ended.
    pub async fn ended(&self) {
        let mut status = self.status.clone();
        let has_ended = |it: &S| it.leader_term() != Some(self.number);
        if status.wait_for(has_ended).await.is_err() {
            // The store is gone, and the node is about to stop this task.
            std::future::pending().await
        }
    }
}

async fn for_each_term<S: Leadership, F: Future<Output = ()>>(
    mut status: watch::Receiver<S>,
    mut task: impl FnMut(Term<S>) -> F,
) {
    loop {
        let current = status.borrow_and_update().leader_term();
        if let Some(number) = current {
            let status = status.clone();
            task(Term { status, number }).await;
        }
        if status.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    impl Leadership for Option<u64> {
        fn leader_term(&self) -> Self {
            *self
        }
    }

    #[tokio::test]
    async fn the_task_starts_and_finishes_with_each_term_of_this_server() {
        let (status, log) = (watch::Sender::new(None), &RefCell::new(Vec::new()));
        let mut running = pin!(for_each_term(status.subscribe(), |term| async move {
            log.borrow_mut().push(format!("start {}", term.number));
            while term.sleep(Duration::from_secs(3600)).await {}
            assert!(!term.is_current());
            log.borrow_mut().push(format!("finish {}", term.number));
        }));
        for (term, expected) in [
            (None, ""),
            (Some(2), "start 2"),
            (Some(2), ""),
            (Some(4), "finish 2, start 4"),
            (None, "finish 4"),
            (Some(5), "start 5"),
        ] {
            status.send_replace(term);
            let context = &mut Context::from_waker(Waker::noop());
            assert!(running.as_mut().poll(context).is_pending());
            assert_eq!(log.take().join(", "), expected);
        }
    }
}
