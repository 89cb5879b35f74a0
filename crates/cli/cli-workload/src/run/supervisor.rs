//! The main loop of `skein run`, from the first start of the command to its end.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::pin::Pin;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use cli_base::error::{CommandError, ErrorKind};
use nix::sys::signal::Signal;
use tokio::sync::watch;
use tokio::time::timeout;

use super::child::Child;
use super::exec::Launcher;
use super::exposure::Exposure;
use super::flags::Run;
use super::orphans::OrphanReaper;
use super::probe::Probe;
use super::processes::{self, KILL_TIMEOUT, Processes};
use super::progress::Progress;
use super::release::Releases;
use super::session::Event;
use super::settings::{Follower, Reloadable};
use super::signals::{DUPLICATE_WINDOW, Received, Signals};

/// How soon a fix ends the wait between two starts.
const BACK_OFF_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Serves the session, passes signals on to the command, and restarts it for new settings.
pub(super) struct Supervisor<'a> {
    run: &'a Run,
    progress: &'a mut Progress,
    signals: &'a Signals,
    settings: &'a mut Follower,
    launcher: Launcher,
    processes: Processes,
    reaper: Option<OrphanReaper>,
    child: Child,
    /// Set from the command's exit to its next start.
    status: Option<ExitStatus>,
    /// The last signal that was passed on to this start of the command.
    forwarded: Option<Signal>,
    probe: Pin<Box<dyn Future<Output = Infallible> + 'a>>,
    probe_problem: watch::Receiver<Option<String>>,
    stop: Option<StopRequest>,
    releases: Releases,
    exposure: Exposure,
    check: Option<Check<'a>>,
    /// The command's processes are being stopped, and a check would be taken for one of them.
    is_clearing: bool,
}

/// A run of the check command.
struct Check<'a> {
    version: Option<String>,
    result: Pin<Box<dyn Future<Output = Result<(), String>> + 'a>>,
}

/// The first SIGTERM or SIGINT. After it, the command is not started again.
#[derive(Clone, Copy)]
struct StopRequest {
    received: Received,
    time: Instant,
}

/// Why [`Supervisor::next`] returned.
enum Wake {
    Exited(ExitStatus),
    /// SIGTERM or SIGINT, which has not been passed on yet.
    Stop(Received),
    Drained,
    Restart,
    /// The command must be stopped, for this reason.
    Exposed(String),
}

impl<'a> Supervisor<'a> {
    /// Starts the command.
    pub(super) fn start(
        run: &'a Run,
        progress: &'a mut Progress,
        signals: &'a Signals,
        settings: &'a mut Follower,
        mut launcher: Launcher,
    ) -> io::Result<Self> {
        let releases = Releases::new(run.working_dir.as_deref())?;
        launcher.directory = releases.running();
        settings.release = releases.describe();
        // A namespace has a reaper of its own.
        let needs_reaper = run.is_long_running() && !run.isolate;
        let reaper = needs_reaper.then(|| OrphanReaper::start(&mut launcher, run.stop_timeout));
        let mut supervisor = Self {
            reaper: reaper.transpose()?,
            processes: Processes::new(run.stop_timeout),
            child: Child::spawn(&launcher, &run.command, run.is_instance())?,
            run,
            progress,
            signals,
            settings,
            launcher,
            status: None,
            forwarded: None,
            probe: Box::pin(std::future::pending()),
            probe_problem: watch::channel(None).1,
            stop: None,
            releases,
            exposure: Exposure::new(run.allow_exposed),
            check: None,
            is_clearing: false,
        };
        supervisor.on_started();
        Ok(supervisor)
    }

    /// Returns when the command has ended for good.
    pub(super) async fn wait(mut self) -> Result<ExitStatus, CommandError> {
        let failed = |error| CommandError::failed(format!("lost track of the command: {error}"));
        let status = self.supervise().await.map_err(failed)?;
        let refusal = self.exposure.refusal().filter(|_| self.stop.is_none());
        refusal.map_or(Ok(status), |it| {
            Err(CommandError::new(ErrorKind::Refused, it))
        })
    }

    /// An instance gets the first SIGTERM or SIGINT only after it has drained.
    async fn supervise(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.status {
                self.finish().await?;
                return Ok(status);
            }
            match self.next().await? {
                Wake::Stop(received)
                    if received.signal == Signal::SIGINT && !self.run.is_instance() =>
                {
                    // It may carry on, as an interactive program does after Ctrl-C.
                    self.stop = None;
                    self.forward(received);
                }
                Wake::Stop(_) => {
                    if self.run.is_instance() {
                        self.progress.session.drain();
                        self.await_drain().await?;
                    }
                    self.stop_command().await?;
                }
                Wake::Exited(status) if !self.was_asked_to_exit(status) => {
                    let reason = self.settings.describe_exit(status);
                    if self.settings.exited(status.success(), reason.clone()) {
                        self.progress.note(reason);
                        self.restart().await?;
                    }
                }
                // It counts as a failed start, so a deploy returns to the previous release.
                Wake::Exposed(reason)
                    if self.exposure.may_fall_back()
                        && self.settings.exited(false, reason.clone()) =>
                {
                    self.progress.note(reason);
                    self.restart().await?;
                }
                Wake::Exposed(_) => {
                    self.progress.session.drain();
                    self.stop_command().await?;
                }
                Wake::Restart => self.restart().await?,
                Wake::Exited(_) | Wake::Drained => {}
            }
        }
    }

    /// Follows the last exit of the command's first process.
    async fn finish(&mut self) -> io::Result<()> {
        // What is left must get no calls. A drain also ends the node's warnings about the instance.
        if self.run.is_instance() && self.is_running() {
            self.report_settings();
            self.progress.session.drain();
        }
        // A one-off command on the machine's network may have started a daemon on purpose.
        if self.run.is_long_running() || self.run.isolate {
            self.stop_command().await?;
        }
        self.report_settings();
        if self.stop.is_some() {
            self.settings.withdraw_failure(&mut self.progress.session);
        }
        Ok(())
    }

    fn was_asked_to_exit(&self, status: ExitStatus) -> bool {
        // A command that has the terminal gets Ctrl-C directly.
        let mut deliberate = self.forwarded.into_iter().chain([Signal::SIGINT]);
        self.stop.is_some()
            || matches!(self.forwarded, Some(Signal::SIGQUIT | Signal::SIGINT))
            || deliberate.any(|it| status.signal() == Some(it as i32))
    }

    async fn restart(&mut self) -> io::Result<()> {
        self.report_settings();
        self.progress.note("restarting the command".to_owned());
        // The command cannot feed systemd's watchdog meanwhile.
        let watchdog = tokio::spawn(lifecycle::supervisor::feed_watchdog());
        self.forwarded = None;
        if self.run.is_instance() {
            self.progress.session.suspend();
            self.await_drain().await?;
        }
        self.stop_command().await?;
        self.is_clearing = false;
        self.reaper.as_ref().inspect(|it| it.set_first(None));
        if let Some(path) = &self.run.unix {
            processes::remove_socket(path);
        }
        let result = self.start_when_due().await;
        watchdog.abort();
        result
    }

    async fn start_when_due(&mut self) -> io::Result<()> {
        while self.status.is_some()
            && self.stop.is_none()
            && self.forwarded != Some(Signal::SIGQUIT)
        {
            if let Some(wait) = self.settings.machine.back_off(Instant::now()) {
                self.pause(wait.min(BACK_OFF_CHECK_INTERVAL)).await?;
            } else if let Err(reason) = self.start_again() {
                if !self.settings.exited(false, reason.clone()) {
                    self.report_settings();
                    return Err(io::Error::other(reason));
                }
                self.progress.note(reason);
            }
        }
        Ok(())
    }

    fn start_again(&mut self) -> Result<(), String> {
        let release = self.settings.prepare_start()?;
        let failed = |error| format!("the command failed to start: {error}");
        self.releases.select(release).map_err(failed)?;
        self.settings.release = self.releases.describe();
        if let Some(path) = &self.settings.release
            && self.launcher.directory != self.releases.running()
        {
            self.progress.note(format!("starting in {path}"));
        }
        self.launcher.directory = self.releases.running();
        self.launcher.settings = self.settings.variables();
        let other = self.child.other.clone();
        self.child = Child::spawn(&self.launcher, &self.run.command, self.run.is_instance())
            .map_err(failed)?;
        self.child.other = other;
        (self.status, self.forwarded) = (None, None);
        self.exposure.restart();
        self.on_started();
        self.progress.session.resume();
        Ok(())
    }

    fn script(&self, script: &'a OsStr) -> Probe<'a> {
        Probe {
            script,
            launcher: self.launcher.clone(),
            child: self.child.other.clone(),
        }
    }

    fn on_started(&mut self) {
        (self.reaper.as_ref()).inspect(|it| it.set_first(Some(self.child.pid)));
        let Some(script) = self.run.probe_command.as_deref() else {
            return;
        };
        let (probe, interval) = (self.script(script), self.run.probe_interval);
        let (sender, receiver) = watch::channel(None);
        self.probe = Box::pin(async move { probe.run(interval, &sender).await });
        self.probe_problem = receiver;
    }

    /// Starts the check of a new version, and cancels that of an older one.
    fn update_check(&mut self) {
        let offer = self
            .settings
            .machine
            .unchecked()
            .filter(|_| !self.is_clearing);
        if offer.map(|it| &it.version) != self.check.as_ref().map(|it| &it.version) {
            self.check = offer
                .zip(self.run.check_command.as_deref())
                .map(|(offer, script)| {
                    let mut script = self.script(script);
                    if offer.rules.restarts
                        && let Ok(next) = self.releases.find(self.settings.machine.next_release())
                    {
                        script.launcher.directory = next;
                    }
                    Check {
                        version: offer.version.clone(),
                        result: Box::pin(script.check(offer.clone(), self.run.settings_group)),
                    }
                });
        }
    }

    async fn await_drain(&mut self) -> io::Result<()> {
        let limit = self.run.drain_timeout;
        let drain = async {
            while self.stop.is_none() || self.status.is_none() {
                let first = self.stop;
                match self.next().await? {
                    Wake::Drained => break,
                    Wake::Stop(_)
                        if first.is_some_and(|it| it.time.elapsed() >= DUPLICATE_WINDOW) =>
                    {
                        break;
                    }
                    _ => {}
                }
            }
            Ok(())
        };
        timeout(limit, drain).await.unwrap_or_else(|_| {
            self.progress
                .note("the drain timed out; stopping the command".to_owned());
            Ok(())
        })
    }

    /// Ends all processes of the command: for good, for a restart, or after the first has exited.
    async fn stop_command(&mut self) -> io::Result<()> {
        self.probe = Box::pin(std::future::pending());
        (self.check, self.is_clearing) = (None, true);
        self.processes.begin_stop(self.status.is_some());
        match self.stop.map(|it| it.received) {
            _ if self.status.is_some() => {}
            Some(received) if received.signal == Signal::SIGINT => {
                if !self.processes.interrupt_pipeline(self.child.pid) {
                    self.forward(received);
                }
            }
            _ => self.processes.stop(self.child.pid, self.run.stop_signal),
        }
        let has_stopped = timeout(self.run.stop_timeout, self.await_end()).await;
        if has_stopped.unwrap_or(Ok(false))? {
            return Ok(());
        }
        self.progress
            .warn("the command has not stopped within --stop-timeout; killing it");
        self.settings.machine.killed();
        let started = Instant::now();
        while self.is_running() {
            if self.status.is_some() && started.elapsed() > KILL_TIMEOUT {
                self.progress
                    .warn("some of the command's processes cannot be stopped");
                break;
            }
            self.processes.kill();
            self.pause(ORPHAN_CHECK_INTERVAL).await?;
        }
        Ok(())
    }

    /// Returns whether all processes have ended before the user has lost patience.
    async fn await_end(&mut self) -> io::Result<bool> {
        while self.is_running() {
            let is_repeated = self
                .stop
                .is_some_and(|it| it.time.elapsed() >= DUPLICATE_WINDOW);
            // Service managers may repeat SIGTERM, but a repeated Ctrl-C is meant.
            if let Some(Wake::Stop(received)) = self.pause(ORPHAN_CHECK_INTERVAL).await?
                && is_repeated
                && received.signal == Signal::SIGINT
            {
                if self.status.is_some() {
                    return Ok(false);
                }
                self.forward(received);
            }
        }
        Ok(true)
    }

    /// Whether any process of a stopping command is left.
    fn is_running(&mut self) -> bool {
        let has_exited = self.status.is_some();
        self.processes
            .stop_orphans(self.run.stop_signal, has_exited)
            || !has_exited
    }

    async fn pause(&mut self, limit: Duration) -> io::Result<Option<Wake>> {
        timeout(limit, self.next()).await.ok().transpose()
    }

    /// Does all that needs no decision about the command's life. It is cancel safe.
    async fn next(&mut self) -> io::Result<Wake> {
        loop {
            let takes_settings = self.stop.is_none() && self.status.is_none();
            if takes_settings {
                let must_restart = self.settings.advance(&self.child);
                if self.settings.machine.is_release_proven() {
                    self.releases.confirm();
                }
                if must_restart {
                    return Ok(Wake::Restart);
                }
            }
            self.report_settings();
            self.update_check();
            tokio::select! {
                // systemd may signal both processes, and that exit is not a crash.
                biased;
                received = self.signals.next() => if let Some(wake) = self.on_signal(received?) {
                    return Ok(wake);
                },
                status = self.child.wait(), if self.status.is_none() => {
                    return Ok(Wake::Exited(*self.status.insert(status?)));
                }
                never = &mut self.probe => match never {},
                Ok(()) = self.probe_problem.changed() => {
                    let problem = self.probe_problem.borrow().clone();
                    if !self.run.is_instance() {
                        let now = Instant::now();
                        self.settings.machine.set_health(Some(problem.is_none()), now);
                    }
                    self.progress.set_health(problem);
                }
                Some(result) = async { Some((&mut self.check.as_mut()?.result).await) } => {
                    let version = self.check.take().and_then(|it| it.version);
                    self.settings.machine.checked(version.as_deref(), result);
                }
                () = self.settings.due(), if takes_settings => {}
                event = self.progress.session.next() => {
                    self.settings.observe(&event);
                    if let Some(reason) = self.exposure.observe(&event, &self.run.service) {
                        return Ok(Wake::Exposed(reason));
                    }
                    match event {
                        Event::Drained => return Ok(Wake::Drained),
                        // The service manager must not take a refused command for ready.
                        Event::Ready { .. } if self.exposure.refusal().is_some() => {}
                        event => self.progress.report(event),
                    }
                }
            }
        }
    }

    fn on_signal(&mut self, received: Received) -> Option<Wake> {
        let is_stop = match received.signal {
            // A drain would leave the command running without calls.
            Signal::SIGINT => !self.child.ignores(Signal::SIGINT),
            signal => signal == Signal::SIGTERM,
        };
        if !is_stop {
            self.forward(received);
            return None;
        }
        if self.stop.is_none() && self.run.is_instance() {
            lifecycle::supervisor::stopping();
            self.progress
                .note("draining; repeat the signal to stop at once".to_owned());
        }
        let time = Instant::now();
        self.stop.get_or_insert(StopRequest { received, time });
        Some(Wake::Stop(received))
    }

    fn forward(&mut self, received: Received) {
        self.forwarded = Some(received.signal);
        let is_reload = match received.signal {
            _ if received.is_from_terminal || self.status.is_some() => false,
            // A hang-up must end a one-off script.
            Signal::SIGHUP => self.run.is_instance(),
            signal => matches!(signal, Signal::SIGUSR1 | Signal::SIGUSR2 | Signal::SIGWINCH),
        };
        if is_reload && self.child.handles(received.signal) {
            let _ = self.child.signal(received.signal);
        } else if self.status.is_none()
            && let Some(group) = self.child.forward(received)
            && received.signal == Signal::SIGINT
        {
            self.processes.interrupted(group);
        }
    }

    fn report_settings(&mut self) {
        (self.settings.machine).check_previous_release(|| self.releases.is_previous_deleted());
        if let Some(news) = self.settings.report(&mut self.progress.session) {
            self.progress.note(news);
        }
    }
}
