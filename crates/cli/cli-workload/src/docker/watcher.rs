//! Follows the engine, and keeps one task for each labelled container.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::container::{self, Handles, Observed};
use super::engine::{Action, EngineError};
use super::problems::Problem;

const RECONNECT_INTERVAL: Duration = Duration::from_millis(250);
/// Engines drop the events of a slow client, and Podman's can be turned off.
const LIST_INTERVAL: Duration = Duration::from_secs(30);

/// Attached containers stay attached while the engine is away.
pub(super) async fn watch(handles: &Handles) -> Infallible {
    let mut watcher = Watcher {
        handles,
        tasks: HashMap::new(),
    };
    // This subject sorts before every container.
    let problem = handles.problems.of("");
    loop {
        let Err(error) = watcher.follow(&problem).await;
        problem.set(&format!(
            "`skein docker` cannot watch the engine at {}: {error}; start it, or correct --engine",
            handles.engine.socket().display()
        ));
        sleep(RECONNECT_INTERVAL).await;
    }
}

struct Watcher<'a> {
    handles: &'a Handles,
    /// By the container's id.
    tasks: HashMap<String, watch::Sender<Observed>>,
}

impl Watcher<'_> {
    async fn follow(&mut self, problem: &Problem) -> Result<Infallible, EngineError> {
        let engine = &self.handles.engine;
        let mut events = pin!(engine.connect().await?);
        self.list().await?;
        problem.clear();
        tracing::info!(socket = %engine.socket().display(), "watching the engine");
        loop {
            let deadline = Instant::now() + LIST_INTERVAL;
            while let Ok(event) = timeout_at(deadline, events.next()).await {
                let closed = || EngineError::Unreachable("it closed the connection".to_owned());
                if let Some(event) = event.ok_or_else(closed)?? {
                    self.notify(event.id, &event.action);
                }
            }
            self.list().await?;
        }
    }

    async fn list(&mut self) -> Result<(), EngineError> {
        let running = self.handles.engine.labelled().await?;
        self.tasks.retain(|_, task| !task.is_closed());
        for task in self.tasks.values() {
            task.send_modify(|observed| observed.has_exited = true);
        }
        for id in running {
            self.notify(id, &Action::Changed);
        }
        Ok(())
    }

    fn notify(&mut self, id: String, action: &Action) {
        if let (Action::Exited, Some(volumes)) = (action, &self.handles.volumes) {
            volumes.exits.notify_one();
        }
        let task = self.tasks.entry(id.clone()).or_default();
        task.send_modify(|observed| {
            observed.has_exited = matches!(action, Action::Exited);
            match action {
                Action::Started | Action::Exited => observed.signals.clear(),
                Action::Signalled(signal) => {
                    observed.signals.insert(*signal, Instant::now());
                }
                Action::Changed => {}
            }
        });
        if task.is_closed() && !matches!(action, Action::Exited) {
            tokio::task::spawn_local(container::run(self.handles.clone(), id, task.subscribe()));
        }
    }
}
