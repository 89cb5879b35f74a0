//! A holder's side of Settings: joins the state machine to the session and the directory.

pub(crate) mod directory;
pub(super) mod variables;

use std::cell::RefCell;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use service_local::protocol::{History, OnChange, Settings, SettingsPhase, SettingsState};
use service_settings::machine::{Action, Machine, Release};
use service_settings::member::UNDELIVERED_MAX;
use service_settings::offer::{Offer, Rules};

use self::directory::Directory;
use super::session::{Event, Session};
pub(crate) use service_settings::offer::{Subject, Taken, Values};

/// Longer durations are cut to this, so that no deadline overflows.
const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);
const NOT_FOLLOWED: &str = "the settings have changed, but the command keeps its own; without a \
    port, it is restarted or signalled only with --follow-settings";

/// The first process of a command or container.
pub(crate) trait Reloadable {
    /// Whether it has a handler for `signal`.
    fn handles(&self, signal: Signal) -> bool;

    fn signal(&self, signal: Signal) -> std::io::Result<()>;
}

/// Where settings go.
pub(crate) struct Target {
    /// Why it accepts no Settings at all.
    pub(crate) refusal: Option<&'static str>,
    pub(crate) subject: Subject,
    /// Containers can share one. Without any, a version with files is refused.
    pub(crate) directory: Option<Rc<RefCell<Directory>>>,
    /// `--settings-env`.
    pub(crate) allowed_variables: Option<Vec<String>>,
    /// It may be a migration or a shell, so it is never restarted or signalled. It reports no state,
    /// so it gets no permit, and no change waits for it or fails over it.
    pub(crate) is_one_off: bool,
    /// How long the drain and the stop may take together.
    pub(crate) stop_time: Duration,
}

/// What the node sends before it accepts a session.
#[derive(Default)]
pub(crate) struct First {
    settings: Settings,
    history: History<Arc<Settings>>,
}

impl First {
    pub(crate) fn observe(&mut self, event: &Event) {
        match event {
            Event::Settings(it) => self.settings.clone_from(it),
            Event::History(it) => self.history.clone_from(it),
            _ => {}
        }
    }
}

/// Follows the Settings of one command or container.
pub(crate) struct Follower {
    target: Target,
    pub(super) machine: Machine,
    /// The command's working directory.
    pub(super) release: Option<String>,
    reported: SettingsState,
    /// The last reload signal that was sent to this start of the command.
    signalled: Option<Signal>,
}

impl Follower {
    /// Writes the first version. `taken` is what a command that already runs has read.
    pub(crate) fn new(target: Target, first: First, taken: Option<Taken>) -> Self {
        let First { settings, history } = first;
        let history =
            history.filter_map(|it| Some(target.offer(it)).filter(|it| it.refusal.is_none()));
        let (mut offer, now) = (target.offer(&settings), Instant::now());
        let mut machine = Machine::new(
            target.subject,
            offer.clone(),
            history.clone(),
            taken.clone(),
            now,
        );
        if !machine.is_refused()
            && let Err(reason) = target.prepare(&machine.loaded().files)
        {
            offer.refusal = Some(reason);
            machine = Machine::new(target.subject, offer.clone(), history, taken.clone(), now);
            if machine.is_refused() || target.prepare(&machine.loaded().files).is_err() {
                machine = Machine::new(target.subject, offer, History::default(), taken, now);
            }
        }
        Self {
            target,
            machine,
            release: None,
            reported: SettingsState::default(),
            signalled: None,
        }
    }

    pub(crate) fn observe(&mut self, event: &Event) {
        let (machine, target, now) = (&mut self.machine, &self.target, Instant::now());
        match event {
            Event::Settings(it) => machine.offer(target.offer(it)),
            Event::Restart(version) => machine.permit(version.as_deref()),
            Event::RestartOrder(order) if !target.is_one_off => machine.order(*order),
            Event::Verdict(verdict) => machine.verdict(verdict),
            _ if !target.subject.is_instance => {}
            Event::Health(is_healthy) => machine.set_health(Some(*is_healthy), now),
            Event::Accepted(_) => machine.set_health(Some(false), now),
            Event::Failed(_) => machine.set_health(None, now),
            _ => {}
        }
    }

    /// Does what is due to the running command. Returns whether it must be restarted.
    pub(crate) fn advance(&mut self, command: &impl Reloadable) -> bool {
        loop {
            let (before, now) = (self.machine.clone(), Instant::now());
            match self.machine.poll(now, |it| command.handles(it)) {
                None => return false,
                Some(Action::Restart) => return true,
                Some(Action::Reload(signal)) => {
                    self.signalled = signal.or(self.signalled);
                    if let Err(reason) = self.reload(command, signal) {
                        self.machine = before;
                        self.machine.refuse(reason, now);
                        // This changes something only if it was the signal that failed.
                        let _ = self.target.write(&self.machine.loaded().files);
                    }
                }
            }
        }
    }

    fn reload(&self, command: &impl Reloadable, signal: Option<Signal>) -> Result<(), String> {
        self.target.write(&self.machine.loaded().files)?;
        let sent = signal.map_or(Ok(()), |it| command.signal(it));
        sent.map_err(|error| format!("failed to send the signal: {error}"))
    }

    /// Waits until [`Self::advance`] is due without an event.
    pub(crate) async fn due(&self) {
        match self.machine.deadline(Instant::now()) {
            Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
            None => std::future::pending().await,
        }
    }

    /// Describes an exit, with the remedy if the reload signal has caused it.
    pub(super) fn describe_exit(&self, status: ExitStatus) -> String {
        // A script exits with 128 plus the signal that has killed its program.
        let fatal = status.signal().or_else(|| status.code().map(|it| it - 128));
        let remedy = self.signalled.filter(|it| fatal == Some(*it as i32));
        let remedy = remedy.map(|signal| {
            format!(
                " because of the reload signal {signal}; start the program that handles it \
                 directly, not through a launcher such as npm, or set `on_change: restart`"
            )
        });
        format!("the command ended ({status}){}", remedy.unwrap_or_default())
    }

    /// The command has ended unasked, or did not start. Returns whether to restart it.
    pub(crate) fn exited(&mut self, is_success: bool, reason: String) -> bool {
        !self.target.is_one_off && self.machine.exited(is_success, reason, Instant::now())
    }

    /// Writes the files for a command that has stopped for a restart.
    pub(crate) fn prepare_start(&mut self) -> Result<Release, String> {
        self.signalled = None;
        let release = self.machine.start(Instant::now());
        self.target
            .prepare(&self.machine.loaded().files)
            .map(|()| release)
    }

    pub(super) fn variables(&self) -> Values {
        self.machine.loaded().env.clone()
    }

    pub(crate) fn taken(&self) -> &Taken {
        &self.machine.loaded().taken
    }

    pub(crate) fn failure(&self) -> Option<String> {
        let state = self.machine.state();
        matches!(state.phase, SettingsPhase::Failed { .. }).then(|| describe(&state))
    }

    /// The command was stopped on purpose, so its failure no longer holds the other instances back.
    pub(crate) fn withdraw_failure(&self, session: &mut Session) {
        if self.failure().is_some() && !self.target.is_one_off {
            let phase = SettingsPhase::AwaitsStart;
            session.set_settings_state(&SettingsState {
                phase,
                ..self.machine.state()
            });
        }
    }

    /// Sends the state to the node. Returns a line for the log if there is news.
    pub(crate) fn report(&mut self, session: &mut Session) -> Option<String> {
        let state = SettingsState {
            stop_time: self.target.stop_time,
            release: self.release.clone(),
            ..self.machine.state()
        };
        if !self.target.is_one_off {
            session.set_settings_state(&state);
        }
        let is_new = state.offered != self.reported.offered || state.phase != self.reported.phase;
        let failure = (state.restart_failure.as_ref())
            .filter(|_| self.reported.restart_failure.is_none())
            .map(|it| format!("the release has failed: {it}"));
        self.reported = state;
        match (&self.reported.phase, self.target.is_one_off) {
            _ if failure.is_some() || !is_new => failure,
            (SettingsPhase::Failed { .. }, _) | (_, false) => Some(describe(&self.reported)),
            (SettingsPhase::WantsRestart, true) => Some(NOT_FOLLOWED.to_owned()),
            // cron mails whatever a command prints.
            (_, true) => None,
        }
    }
}

impl Target {
    fn offer(&self, settings: &Settings) -> Offer {
        let on_change = match &settings.on_change {
            OnChange::Signal(_) if self.is_one_off => &OnChange::Restart,
            other => other,
        };
        if settings.version.is_none() {
            return Offer::default();
        }
        let undelivered = settings.env.keys().filter(|_| self.subject.is_container);
        Offer {
            refusal: self.check(settings).err(),
            undelivered: undelivered.take(UNDELIVERED_MAX).cloned().collect(),
            version: settings.version.clone(),
            env: match self.subject.is_container {
                true => Values::default(),
                false => settings.env.clone().into(),
            },
            files: settings.files.clone().into(),
            secrets: settings.secrets.clone().map(Rc::new),
            secret_sources: Rc::new(settings.secret_sources.clone()),
            is_rotated: false,
            is_rollback: settings.is_rollback,
            rules: Rules {
                restarts: *on_change == OnChange::Restart,
                signal: reload_signal(on_change).unwrap_or_default(),
                start_timeout: settings.start_timeout.min(MAX_DURATION),
                min_healthy_time: settings.min_healthy_time.min(MAX_DURATION),
                is_final: settings.is_final,
            },
        }
    }

    fn check(&self, settings: &Settings) -> Result<(), String> {
        if let Some(refusal) = self.refusal {
            return Err(refusal.to_owned());
        }
        reload_signal(&settings.on_change)?;
        for (name, value) in settings.env.iter().filter(|_| !self.subject.is_container) {
            variables::check(name, &value.0, self.allowed_variables.as_deref())?;
        }
        if self.directory.is_none() && !settings.files.is_empty() {
            return Err("no temporary directory is writable; pass --settings-dir".to_owned());
        }
        settings
            .files
            .keys()
            .try_for_each(|it| directory::check_name(it))
    }

    /// Writes the files for a start. Other containers may be using a container's directory.
    fn prepare(&self, files: &Values) -> Result<(), String> {
        match self.subject.is_container {
            true => self.write(files),
            false => self.update(|it| it.rewrite(files)),
        }
    }

    fn write(&self, files: &Values) -> Result<(), String> {
        self.update(|it| it.write(files))
    }

    fn update(
        &self,
        change: impl FnOnce(&mut Directory) -> std::io::Result<()>,
    ) -> Result<(), String> {
        let Some(mut directory) = self.directory.as_deref().map(RefCell::borrow_mut) else {
            return Ok(());
        };
        let result = change(&mut directory);
        result
            .map_err(|error| format!("failed to write to {}: {error}", directory.path().display()))
    }
}

fn reload_signal(on_change: &OnChange) -> Result<Option<Signal>, String> {
    let OnChange::Signal(name) = on_change else {
        return Ok(None);
    };
    Ok(Some(match name.trim_start_matches("SIG") {
        "HUP" => Signal::SIGHUP,
        "USR1" => Signal::SIGUSR1,
        "USR2" => Signal::SIGUSR2,
        "WINCH" => Signal::SIGWINCH,
        _ => return Err(format!("{name:?} is not a reload signal")),
    }))
}

fn describe(state: &SettingsState) -> String {
    let settings = match &state.offered {
        Some(version) => format!("settings {}", version.escape_debug()),
        None => "empty settings".to_owned(),
    };
    match &state.phase {
        SettingsPhase::Current => format!("running with {settings}"),
        SettingsPhase::WantsRestart => format!("waiting for the permit to restart with {settings}"),
        SettingsPhase::Trying => format!("trying {settings}"),
        SettingsPhase::AwaitsStart if !state.undelivered.is_empty() => {
            format!("a container gets only the files of {settings}, not `env`")
        }
        SettingsPhase::AwaitsStart => format!("{settings} take full effect at the next start"),
        SettingsPhase::Failed { reason } => format!("{settings} failed: {reason}"),
    }
}
