//! One simulated machine: its node, and a holder that a service manager keeps running.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use service_local::protocol::{Instance, Listen, OnChange, Open, Settings, SettingsPhase};
use service_settings::group::Group;
use service_settings::machine::{Action, Machine, Release};
use service_settings::member::{Condition, Member};
use service_settings::offer::{Offer, Rules, Subject};

use crate::application::{Application, Effect, Process, Version};

/// What is true in the simulation, whatever Skein concludes.
pub(crate) struct World {
    pub(crate) application: Application,
    pub(crate) versions: Vec<Version>,
    /// The versions that were not rolled back. The last is wanted.
    pub(crate) applied: Vec<Version>,
    /// Those of them that every instance has reported as current.
    pub(crate) finished: Vec<Version>,
    /// Until then every process exits, because a dependency is restarting.
    pub(crate) outage_ends_at: u64,
    pub(crate) revision: u64,
    pub(crate) origin: Instant,
    pub(crate) time: u64,
    pub(crate) broken: BTreeSet<&'static str>,
    pub(crate) is_verbose: bool,
}

impl World {
    pub(crate) fn now(&self) -> Instant {
        self.origin + Duration::from_secs(self.time)
    }

    pub(crate) fn wanted(&self) -> Version {
        self.applied[self.applied.len() - 1]
    }

    pub(crate) fn require(&mut self, holds: bool, rule: &'static str) {
        if !holds && self.broken.insert(rule) {
            self.log(format_args!("broken: {rule}"));
        }
    }

    #[allow(clippy::print_stderr, reason = "the steps of one seed")]
    pub(crate) fn log(&self, line: std::fmt::Arguments<'_>) {
        if self.is_verbose {
            eprintln!("{} {line}", self.time);
        }
    }

    /// Whether a failing `version` may stay, because the one before it is no remedy or is retired.
    fn may_keep(&self, version: Version) -> bool {
        let mut earlier = self.applied.iter().filter(|it| it.number < version.number);
        let is_remedy = |it: &Version| it.effect == Effect::None && self.finished.contains(it);
        !self.application.falls_back
            || earlier.clone().any(|it| it.password != version.password)
            || !earlier.next_back().is_some_and(is_remedy)
    }

    fn loaded(&self, machine: &Machine) -> Version {
        let text = String::from_utf8_lossy(&machine.loaded().files["number"].0);
        self.versions[text.parse::<usize>().expect("a number")]
    }
}

#[derive(Default)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) group: Group,
    pub(crate) holder: Option<Holder>,
    pub(crate) boots_at: u64,
    pub(crate) is_sick: bool,
    pub(crate) fails_next_start: bool,
    /// The release that its link names, and those that do not start.
    pub(crate) link: u32,
    pub(crate) broken_releases: BTreeSet<u32>,
    /// The newest release that was reported as restarted.
    deployed: u32,
    /// The outside causes of failures since the last change.
    pub(crate) disturbances: u32,
    /// How often the wanted version has crashed by itself.
    pub(crate) crashes: u32,
    starts_at: u64,
    pub(crate) pid: u32,
    /// The config revision whose version has crashed here, and was left for one that then worked.
    left: Option<u64>,
}

pub(crate) struct Holder {
    pub(crate) machine: Machine,
    pub(crate) process: Option<Process>,
    stops_at: Option<u64>,
    /// It has neither restarted nor signalled its command.
    is_new: bool,
    crashed: Option<u64>,
    release: u32,
    previous_release: u32,
}

fn offer(settings: &Settings) -> Offer {
    let restarts = settings.on_change == OnChange::Restart;
    Offer {
        version: settings.version.clone(),
        files: settings.files.clone().into(),
        secrets: settings.secrets.clone().map(Into::into),
        rules: Rules {
            restarts,
            signal: (!restarts).then_some(Signal::SIGHUP),
            start_timeout: settings.start_timeout,
            min_healthy_time: settings.min_healthy_time,
            is_final: settings.is_final,
        },
        ..Offer::default()
    }
}

impl Host {
    pub(crate) fn new(number: usize) -> Self {
        Self {
            name: format!("n{number}"),
            ..Self::default()
        }
    }

    pub(crate) fn is_healthy(&self, world: &World) -> bool {
        let holder = self.holder.as_ref().filter(|it| it.stops_at.is_none());
        let passes = |it: Process| it.listens(world.time) && !self.is_sick;
        holder
            .and_then(|it| it.process)
            .is_some_and(|it| !world.application.has_port || passes(it))
    }

    /// Whether `--wait` would take its instance as done.
    pub(crate) fn is_current(&self, world: &World) -> bool {
        let state = self.holder.as_ref().map(|it| it.machine.state());
        let wanted = Some(world.wanted().number.to_string());
        self.is_healthy(world)
            && state.is_some_and(|it| it.phase == SettingsPhase::Current && it.offered == wanted)
    }

    /// Whether no earlier fault can affect its next start.
    pub(crate) fn is_undisturbed(&self, world: &World) -> bool {
        let process = self.holder.as_ref().and_then(|it| it.process);
        !(self.is_sick || self.fails_next_start || self.broken_releases.contains(&self.link))
            && world.outage_ends_at <= world.time
            && process.is_some_and(|it| !it.is_disturbed)
    }

    /// Makes its process exit for an outside cause.
    pub(crate) fn disturb(&mut self, world: &World) {
        self.disturbances += 1;
        if let Some(process) = self.holder.as_mut().and_then(|it| it.process.as_mut()) {
            process.disturb(world.time);
        }
    }

    pub(crate) fn reboot(&mut self, world: &World) {
        let saved = serde_json::to_string(&self.group.history).expect("JSON");
        (self.group, self.holder) = (Group::default(), None);
        self.group.history = serde_json::from_str(&saved).expect("a history");
        (self.boots_at, self.crashes) = (world.time + 10, 0);
    }

    /// Ends the holder. The service manager starts another.
    pub(crate) fn end_holder(&mut self, world: &World) {
        if self.holder.take().is_some() {
            self.member().end(world.now());
            self.crashes = 0;
            self.starts_at = world.time + 3;
        }
    }

    /// Runs one second. Returns whether Skein has stopped a healthy command.
    pub(crate) fn step(&mut self, world: &mut World) -> bool {
        if self.group.config_revision != world.revision {
            let settings = Arc::new(world.application.settings(world.wanted()));
            self.group
                .set_latest(&world.wanted().number.to_string(), Ok(settings));
            self.group.config_revision = world.revision;
        }
        self.group.distribute();
        self.group.forget_ended(world.now());
        let is_healthy = self.is_healthy(world);
        let mut holder = match self.holder.take() {
            Some(holder) => holder,
            None if world.time >= self.starts_at => self.open(world),
            None => return false,
        };
        let sent = self.member().offer.borrow().clone();
        let settings = sent.settings.expect("an offer");
        holder.machine.offer(offer(&settings));
        if let Some(order) = sent.order {
            holder.machine.order(order);
        }
        if sent.is_permitted {
            holder.machine.permit(settings.version.as_deref());
        }
        holder.machine.set_health(Some(is_healthy), world.now());
        // Health counts from the first probe that shows it.
        let is_stopped = holder.act(world) && self.member().condition.is_healthy;
        if holder.machine.is_release_proven() {
            holder.previous_release = holder.release;
        }
        let continues = self.follow_process(&mut holder, world);
        self.report(holder, world);
        if !continues {
            self.end_holder(world);
        }
        is_stopped && is_healthy
    }

    fn open(&mut self, world: &mut World) -> Holder {
        let is_instance = world.application.has_port;
        let open = Open {
            instance: is_instance.then(|| Instance::new(Listen::Port(80))),
            ..serde_json::from_str(r#"{"namespace":"a","service":"b"}"#).expect("a request")
        };
        self.pid += 1;
        let member = Member::new(&open, self.pid, 0, world.now());
        self.group.members.insert(self.pid.into(), member);
        self.group.distribute();
        let sent = self.member().offer.borrow().clone();
        let subject = Subject {
            is_instance,
            ..Subject::default()
        };
        let first = offer(&sent.settings.expect("an offer"));
        let history = sent.history.filter_map(|it| Some(offer(it)));
        let machine = Machine::new(subject, first, history, None, world.now());
        let repeats = self.left == Some(world.revision) && world.loaded(&machine) == world.wanted();
        world.require(
            !repeats,
            "a start avoids the version that has failed on its machine",
        );
        Holder {
            process: Some(self.spawn(&machine, world)),
            machine,
            stops_at: None,
            is_new: true,
            crashed: None,
            release: self.link,
            previous_release: self.link,
        }
    }

    fn spawn(&mut self, machine: &Machine, world: &mut World) -> Process {
        let version = world.loaded(machine);
        world.require(
            world.applied.contains(&version),
            "no command starts with a withdrawn version",
        );
        self.check_return(version, world);
        let mut process = world.application.start(version, world.time);
        if std::mem::take(&mut self.fails_next_start) || world.time < world.outage_ends_at {
            process.disturb(world.time);
        }
        world.log(format_args!("{} starts {process:?}", self.name));
        process
    }

    /// Judges a start with `version` by the later versions that have finished.
    fn check_return(&self, version: Version, world: &mut World) {
        for undone in world.finished.clone() {
            if undone.number <= version.number {
                continue;
            }
            world.require(
                undone.password == version.password,
                "nothing returns to a retired Secret value",
            );
            world.require(
                world.application.falls_back,
                "without fall-backs, a finished change stays",
            );
            world.require(
                undone != world.wanted() || undone.effect != Effect::None || self.disturbances > 2,
                "two outside causes undo no finished change",
            );
        }
    }

    /// Returns whether the holder continues.
    fn follow_process(&mut self, holder: &mut Holder, world: &mut World) -> bool {
        let is_due = |time: Option<u64>| time.is_some_and(|it| it <= world.time);
        if is_due(holder.stops_at) && holder.machine.back_off(world.now()).is_none() {
            let is_killed = holder.process.is_some() && world.application.ignores_stop_signal;
            if is_killed {
                holder.machine.killed();
            }
            holder.release = match holder.machine.start(world.now()) {
                Release::Current => self.link,
                Release::Previous => holder.previous_release,
            };
            world.require(
                holder.release >= self.deployed,
                "nothing returns to old code",
            );
            self.fails_next_start |= self.broken_releases.contains(&holder.release);
            world.require(
                !is_killed || holder.machine.state().was_killed,
                "a forced kill is reported",
            );
            (holder.stops_at, holder.is_new) = (None, false);
            holder.process = Some(self.spawn(&holder.machine, world));
        } else if holder.stops_at.is_none()
            && let Some(process) = holder.process.take_if(|it| is_due(it.exits_at))
        {
            let is_zero = world.application.exits_with_zero;
            let restarts = holder.machine.exited(is_zero, "exit".into(), world.now());
            let is_blamed = !process.is_disturbed;
            let may_keep = world.may_keep(process.version) || self.disturbances > 0;
            let rule = match (holder.is_new, is_zero && !world.application.has_port) {
                (true, _) => "an exit after a deployment or a reboot falls back",
                (false, true) => "a worker's exit with 0 falls back",
                (false, false) => "an exit after a change falls back",
            };
            // Without the wanted version, such an exit may be the end of a job.
            let is_behind =
                process.version != world.wanted() && world.applied.contains(&process.version);
            let is_done = is_zero && !world.application.has_port && is_behind;
            world.require(restarts || !is_blamed || may_keep || is_done, rule);
            if is_blamed && process.version == world.wanted() {
                holder.crashed = Some(world.revision);
                self.crashes += 1;
                // One that fails at once is retried for `start_timeout`, with growing pauses.
                let limit = match process.version.effect {
                    Effect::ExitsAfter(1..) => 3,
                    _ => 8,
                };
                world.require(
                    self.crashes <= limit || may_keep,
                    "a version that cannot stay up is left",
                );
            } else {
                // The fall-back has failed too, which clears the wanted version.
                (self.left, holder.crashed) = (None, None);
            }
            holder.stops_at = Some(world.time + 1);
            return restarts;
        }
        true
    }

    fn report(&mut self, holder: Holder, world: &mut World) {
        let (state, is_stopping) = (holder.machine.state(), holder.stops_at.is_some());
        let (running, crashed) = (holder.process.map(|it| it.version), holder.crashed);
        let release = holder.release;
        self.holder = Some(holder);
        let is_healthy = self.is_healthy(world);
        if self.is_sick || running == Some(world.wanted()) {
            self.left = None;
        } else if is_healthy {
            self.left = self.left.max(crashed);
        }
        let is_current = state.phase == SettingsPhase::Current && is_healthy;
        if is_current && state.restarts > Some(0) {
            self.deployed = self.deployed.max(release);
        }
        world.require(
            !is_current || running == Some(world.wanted()),
            "a current instance has all of the version",
        );
        if self.member().state.as_ref() != Some(&state) {
            world.log(format_args!("{} reports {state:?}", self.name));
        }
        if world.application.has_port {
            let condition = Condition {
                is_healthy,
                is_registered: is_healthy,
                ..Condition::default()
            };
            self.member().set_condition(condition, world.now());
            self.member().is_draining = is_stopping;
        }
        self.group.report(self.pid.into(), state, world.now());
    }

    fn member(&mut self) -> &mut Member {
        self.group
            .members
            .get_mut(&self.pid.into())
            .expect("a session")
    }
}

impl Holder {
    /// Returns whether it has begun to stop the command.
    fn act(&mut self, world: &World) -> bool {
        while let Some(process) = self.process.as_mut()
            && let Some(action) = self.machine.poll(world.now(), |_| true)
        {
            self.is_new = false;
            match action {
                Action::Reload(None) => {}
                Action::Reload(Some(_)) => process.reload(world.loaded(&self.machine), world.time),
                Action::Restart => {
                    let time = if world.application.ignores_stop_signal {
                        30
                    } else {
                        1
                    };
                    self.stops_at = Some(world.time + time);
                    return true;
                }
            }
        }
        false
    }
}
