//! The demo on a terminal: a live view of the nodes, writes and requests, and keys that kill and
//! restart nodes.

mod monitor;
mod page;
pub(crate) mod terminal;
mod view;

use std::time::{Duration, Instant};

use cli_base::error::CommandError;
use tokio::signal::unix::{SignalKind, signal};

use super::deployment::Deployment;
use super::visitors::Visitors;
use super::writer::{Mode, Writer};
use monitor::{Monitor, NodeState};
use terminal::{Key, Terminal};
use view::View;

/// The pause between two updates of the screen.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How long a notice stays on the screen.
const NOTICE_DURATION: Duration = Duration::from_secs(5);
/// The timeout of a write, as for `skein put`.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Shows the running mesh until the user quits.
pub(crate) async fn run(deployment: &mut Deployment) -> Result<(), CommandError> {
    let mut hangups = signal(SignalKind::hangup())?;
    let mut resizes = signal(SignalKind::window_change())?;
    let mut terminal = Terminal::new()?;
    let mut demo = LiveDemo::start(deployment).await?;
    loop {
        demo.update()?;
        terminal.draw(|size| demo.view().page(size))?;
        tokio::select! {
            () = tokio::time::sleep(REFRESH_INTERVAL) => {}
            _ = resizes.recv() => terminal.invalidate(),
            _ = hangups.recv() => return Ok(()),
        }
        for key in terminal.keys() {
            match key {
                Key::Kill => demo.kill_leader().await?,
                Key::Restart => demo.restart_nodes()?,
                Key::Suspend => terminal.suspend()?,
                Key::Quit => return Ok(()),
            }
        }
    }
}

struct LiveDemo<'a> {
    deployment: &'a mut Deployment,
    dashboard_url: Option<String>,
    monitor: Monitor,
    writer: Writer,
    visitors: Visitors,
    failover: Option<Failover>,
    notice: Option<Notice>,
}

/// The last kill of a leader.
struct Failover {
    started: Instant,
    /// The count of acknowledged writes that shows a working leader.
    acknowledged_min: u64,
    resumed_within: Option<Duration>,
}

struct Notice {
    text: String,
    since: Instant,
}

impl<'a> LiveDemo<'a> {
    async fn start(deployment: &'a mut Deployment) -> Result<Self, CommandError> {
        let dashboard_url = Some(deployment.start_dashboard().await?);
        deployment.delete_writes().await?;
        let client = deployment.client()?.with_deadline(WRITE_TIMEOUT);
        Ok(Self {
            dashboard_url,
            monitor: Monitor::start(deployment.layout())?,
            writer: Writer::start(client, Mode::Endless),
            visitors: Visitors::start(deployment.layout()),
            failover: None,
            notice: None,
            deployment,
        })
    }

    /// Records the processes that have exited, and the end of a failover.
    fn update(&mut self) -> Result<(), CommandError> {
        for node in 0..self.deployment.layout().nodes.len() {
            let Some(status) = self.deployment.reap_node(node)? else {
                continue;
            };
            self.monitor.reset(node, NodeState::Down);
            self.failover = None;
            if status.code().is_some_and(|code| code != 0) {
                let node = &self.deployment.layout().nodes[node];
                self.notify(format!("{} failed; see {}", node.name, node.log.display()));
            }
        }
        if !self.deployment.has_dashboard() {
            self.dashboard_url = None;
        }
        if let Some(failover) = &mut self.failover
            && self.writer.counts().acknowledged >= failover.acknowledged_min
        {
            let elapsed = failover.started.elapsed();
            failover.resumed_within.get_or_insert(elapsed);
        }
        self.notice
            .take_if(|notice| notice.since.elapsed() > NOTICE_DURATION);
        Ok(())
    }

    async fn kill_leader(&mut self) -> Result<(), CommandError> {
        let states = self.monitor.states();
        let Some(leader) = states.iter().position(|state| state.is_leader()) else {
            self.notify("There is no leader to kill.".to_owned());
            return Ok(());
        };
        if self.deployment.pids()[leader].is_none() {
            self.notify("The demo did not start the leader, so it does not kill it.".to_owned());
            return Ok(());
        }
        let started = Instant::now();
        self.deployment.kill_node(leader).await?;
        self.monitor.reset(leader, NodeState::Down);
        self.notice = None;
        self.failover = Some(Failover {
            started,
            // The old leader may have acknowledged the write that was in flight.
            acknowledged_min: self.writer.counts().acknowledged + 2,
            resumed_within: None,
        });
        Ok(())
    }

    fn restart_nodes(&mut self) -> Result<(), CommandError> {
        self.notify("There is no killed node to bring back.".to_owned());
        let nodes = self.deployment.pids().into_iter();
        for (node, (pid, state)) in nodes.zip(self.monitor.states()).enumerate() {
            // The user may have started the node by hand.
            if pid.is_none() && state == NodeState::Down {
                self.deployment.start_node(node)?;
                self.monitor.reset(node, NodeState::Starting);
                (self.failover, self.notice) = (None, None);
            }
        }
        Ok(())
    }

    fn notify(&mut self, text: String) {
        let since = Instant::now();
        self.notice = Some(Notice { text, since });
    }

    fn view(&self) -> View<'_> {
        View {
            layout: self.deployment.layout(),
            dashboard_url: self.dashboard_url.as_deref(),
            nodes: self.monitor.states(),
            writes: self.writer.counts(),
            requests: self.visitors.counts(),
            resumed_within: self.failover.as_ref().and_then(|it| it.resumed_within),
            notice: self.notice.as_ref().map(|notice| &*notice.text),
        }
    }
}
