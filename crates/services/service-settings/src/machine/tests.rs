//! The machine against a model of a command, under any order of events.

mod rotation;

use std::rc::Rc;

use proptest::prelude::*;
use service_local::protocol::{Evidence, SettingBytes, Verdict};

use self::Input::{Crash, Permit, Stopped, Wait};
use super::*;
use crate::offer::{Rules, Values};

#[derive(Debug, Clone)]
enum Input {
    Offer(u8),
    Permit,
    StalePermit,
    Health(Option<bool>),
    Wait(u64),
    Crash,
    Stopped,
}

/// Versions from this one on are refused.
const REFUSED: u8 = 18;

/// Versions 0 to 5 restart, 6 to 11 signal, and 12 to 17 do neither.
fn offer(number: u8) -> Offer {
    let values = |it| Rc::new([("a".to_owned(), SettingBytes(vec![it]))].into());
    Offer {
        version: Some(number.to_string()),
        env: values(number % 2),
        files: values(if number < REFUSED {
            number % 3
        } else {
            REFUSED
        }),
        refusal: (number >= REFUSED).then(String::new),
        undelivered: Vec::new(),
        secrets: None,
        secret_sources: Rc::default(),
        is_rotated: false,
        is_rollback: false,
        rules: Rules {
            restarts: number < 6,
            signal: (number / 6 == 1).then_some(Signal::SIGHUP),
            start_timeout: Duration::from_secs(60),
            min_healthy_time: Duration::from_secs(5),
            is_final: false,
        },
    }
}

struct Model {
    machine: Machine,
    now: Instant,
    env: Values,
    files: Values,
    is_stopping: bool,
    has_ended: bool,
    permits: u32,
}

impl Model {
    fn new(is_instance: bool, is_container: bool) -> Self {
        let (now, subject) = (
            Instant::now(),
            Subject {
                is_instance,
                is_container,
                ..Subject::default()
            },
        );
        Self {
            machine: Machine::new(subject, offer(0), History::default(), None, now),
            now,
            env: offer(0).env,
            files: offer(0).files,
            is_stopping: false,
            has_ended: false,
            permits: 0,
        }
    }

    fn run(&mut self, inputs: &[Input]) -> SettingsPhase {
        for input in inputs {
            if !self.has_ended {
                self.feed(input);
            }
            if !self.has_ended {
                self.act();
                self.check();
            }
        }
        self.machine.state().phase
    }

    fn feed(&mut self, input: &Input) {
        let machine = &mut self.machine;
        match *input {
            Input::Offer(it) if machine.subject.is_container => machine.offer(Offer {
                env: offer(0).env,
                ..offer(it)
            }),
            Input::Offer(it) => machine.offer(offer(it)),
            Permit => {
                self.permits += u32::from(machine.wants_restart());
                machine.permit(machine.state().offered.as_deref());
            }
            Input::StalePermit => machine.permit(Some("other")),
            Input::Health(it) => machine.set_health(it, self.now),
            Wait(seconds) => self.now += Duration::from_secs(seconds),
            Crash if !self.is_stopping => match machine.exited(false, String::new(), self.now) {
                true if !machine.subject.is_container => self.stop(),
                _ => self.has_ended = true,
            },
            Stopped if self.is_stopping => {
                machine.start(self.now);
                (self.env, self.files) = (machine.loaded.env.clone(), machine.loaded.files.clone());
                self.is_stopping = false;
            }
            Crash | Stopped => {}
        }
    }

    fn stop(&mut self) {
        assert!(!self.machine.subject.is_container);
        self.is_stopping = true;
        let Stage::Stopping(next) = &self.machine.stage else {
            panic!("it is not stopping")
        };
        let is_before = |it: &Offer| it.version == next.offer.version;
        if next.release == Release::Previous || next.not_before.is_some() {
            let earlier = self
                .machine
                .history
                .before(self.machine.loaded.source.version());
            assert!(
                next.not_before > Some(self.now) || earlier.is_some_and(is_before),
                "it restarts in a loop without a pause"
            );
        } else {
            assert!(std::mem::take(&mut self.permits) > 0, "it has no permit");
        }
    }

    fn act(&mut self) {
        while let Some(action) = self.machine.poll(self.now, |_| true) {
            assert!(!self.is_stopping);
            match action {
                Action::Restart => self.stop(),
                Action::Reload(_) => {
                    self.files = self.machine.loaded.files.clone();
                }
            }
        }
    }

    fn check(&self) {
        let (machine, state) = (&self.machine, self.machine.state());
        assert!(self.env == machine.loaded.env && self.files == machine.loaded.files);
        assert!(self.files != offer(REFUSED).files);
        assert!(machine.deadline(self.now).is_none_or(|it| it > self.now));
        if state.phase == SettingsPhase::Current {
            assert!(!self.is_stopping && state.running == state.offered);
            assert!(self.env == machine.offer.env && self.files == machine.offer.files);
        }
    }
}

fn input() -> impl Strategy<Value = Input> {
    prop_oneof![
        4 => (0..=REFUSED).prop_map(Input::Offer),
        3 => Just(Permit),
        1 => Just(Input::StalePermit),
        3 => any::<Option<bool>>().prop_map(Input::Health),
        3 => prop::sample::select(vec![1, 5, 60]).prop_map(Wait),
        1 => Just(Crash),
        3 => Just(Stopped),
    ]
}

const HEALTHY: Input = Input::Health(Some(true));
const UNHEALTHY: Input = Input::Health(Some(false));

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn reports_are_true_and_a_good_version_is_reached_after_any_history(
        is_instance: bool,
        is_container: bool,
        inputs in prop::collection::vec(input(), 0..40),
    ) {
        let mut model = Model::new(is_instance, is_container);
        model.run(&inputs);
        let good = Input::Offer(if is_container { 8 } else { 1 });
        model.run(&[Input::Offer(REFUSED), good, Stopped]);
        let phase = model.run(&[Permit, Stopped, HEALTHY, Wait(5)]);
        prop_assert!(model.has_ended || phase == SettingsPhase::Current, "{phase:?}");
    }
}

#[test]
fn a_version_is_judged_only_on_evidence() {
    let mut model = Model::new(true, false);
    model.run(&[HEALTHY, Input::Offer(1), Permit, Stopped]);
    let outage = [Wait(59), Input::Health(None), Wait(999), UNHEALTHY, Wait(9)];
    assert_eq!(model.run(&outage), SettingsPhase::Trying);
    let relapse = [HEALTHY, Wait(4), UNHEALTHY, HEALTHY, Wait(4)];
    assert_eq!(model.run(&relapse), SettingsPhase::Trying);
    assert_eq!(model.run(&[Wait(1)]), SettingsPhase::Current);
}

#[test]
fn a_failed_version_is_retried_only_after_another() {
    for failure in [Crash, Wait(60)] {
        let mut model = Model::new(true, false);
        model.run(&[HEALTHY, Input::Offer(1), Permit, Stopped, failure, Stopped]);
        let phase = model.run(&[HEALTHY, Wait(5), Input::Offer(1), Permit]);
        assert!(matches!(phase, SettingsPhase::Failed { .. }) && model.env == offer(0).env);
        assert_eq!(model.run(&[Input::Offer(0)]), SettingsPhase::Current);
        assert_eq!(model.run(&[Input::Offer(1)]), SettingsPhase::WantsRestart);
    }
}

#[test]
fn only_an_early_crash_counts_against_a_version() {
    for (seconds, is_blamed) in [(599, true), (600, false)] {
        let mut model = Model::new(false, false);
        let phase = model.run(&[Input::Offer(1), Permit, Stopped, Wait(seconds), Crash]);
        assert!(model.has_ended != is_blamed && (phase != SettingsPhase::Current) == is_blamed);
    }
}

#[test]
fn a_signal_waits_for_the_handler_of_a_starting_command() {
    let Model {
        mut machine, now, ..
    } = Model::new(true, false);
    machine.offer(offer(8));
    assert_eq!(machine.poll(now, |_| false), None);
    assert!(machine.deadline(now).is_some());
    assert_eq!(
        machine.poll(now, |_| true),
        Some(Action::Reload(Some(Signal::SIGHUP)))
    );
}

fn changed_to_one(is_instance: bool) -> Model {
    let mut model = Model::new(is_instance, false);
    model.run(&[HEALTHY, Input::Offer(1), Permit, Stopped, HEALTHY, Wait(5)]);
    model
}

const LATE_CRASH: [Input; 4] = [Crash, Stopped, HEALTHY, Wait(5)];

#[test]
fn a_finished_version_is_left_at_its_third_exit_and_returns_if_its_fall_back_fails() {
    for failure in [Crash, Wait(60)] {
        let mut model = changed_to_one(true);
        for _ in 0..2 {
            assert_eq!(model.run(&LATE_CRASH), SettingsPhase::Current);
            let report = model.machine.state().late_exit.unwrap();
            assert!(!report.contains("rollback"), "{report}");
            let cause = model.machine.state().late_exit_cause.unwrap();
            let remedy = "if that is the cause, find the change in `skein config history` and \
                          apply the earlier values again";
            assert_eq!(report, format!("{cause}; {remedy}"));
        }
        model.run(&[Crash, Stopped]);
        assert!(model.env == offer(0).env);
        assert_eq!(
            model.run(&[failure, Stopped, HEALTHY, Wait(5)]),
            SettingsPhase::Current
        );
    }
}

#[test]
fn a_worker_that_ends_with_every_version_settles_the_wanted_one() {
    let mut model = changed_to_one(false);
    for expected in [1, 1, 0, 1, 1, 1] {
        assert!(model.machine.exited(true, String::new(), model.now));
        model.stop();
        model.run(&[Stopped, Wait(5)]);
        assert!(model.env == offer(expected).env);
    }
    let state = model.machine.state();
    assert!(!state.is_blamed);
    assert_eq!(
        state.proof,
        Some(Proof {
            version: state.offered,
            evidence: Evidence::Settled
        })
    );
    assert!(!model.machine.exited(true, String::new(), model.now));
}

/// Version 1 has failed, and the command has just started with version 0 again.
fn fallen_back(is_instance: bool) -> Model {
    let mut model = Model::new(is_instance, false);
    model.run(&[HEALTHY, Input::Offer(1), Permit, Stopped, Crash, Stopped]);
    assert!(model.env == offer(0).env);
    model
}

#[test]
fn a_new_command_that_succeeds_is_not_repeated_for_a_failed_change() {
    for (is_instance, is_success) in [(false, true), (false, false), (true, true)] {
        let Model { machine, now, .. } = fallen_back(is_instance);
        let mut machine = Machine::new(machine.subject, offer(1), machine.history, None, now);
        let restarts = machine.exited(is_success, String::new(), now);
        assert_eq!(restarts, is_instance || !is_success);
        // Later commands still avoid the version.
        assert!(machine.state().is_blamed);
    }
}

#[test]
fn a_worker_that_succeeds_on_its_fall_back_ends_once_that_has_worked() {
    for (seconds, restarts) in [(0, true), (5, false)] {
        let mut model = fallen_back(false);
        model.run(&[Wait(seconds)]);
        let result = model.machine.exited(true, String::new(), model.now);
        assert_eq!(result, restarts);
    }
}

#[test]
fn a_worker_that_succeeds_before_its_permit_ends_unless_its_version_was_rolled_back() {
    let mut model = Model::new(false, false);
    model.run(&[Input::Offer(1)]);
    assert!(!model.machine.exited(true, String::new(), model.now));

    let Model { machine, now, .. } = changed_to_one(false);
    let mut machine = Machine::new(machine.subject, offer(1), machine.history, None, now);
    machine.offer(offer(0));
    assert!(machine.exited(true, String::new(), now));
}

#[test]
fn a_container_keeps_the_files_of_a_finished_change_when_it_exits() {
    let mut model = Model::new(true, true);
    model.run(&[HEALTHY, Input::Offer(7), Wait(5)]);
    assert!(!model.machine.exited(true, String::new(), model.now));
    let state = model.machine.state();
    assert!(matches!(state.phase, SettingsPhase::Failed { .. }) && !state.is_blamed);
}

#[test]
fn a_version_that_release_0_4_has_saved_may_have_a_retired_secret() {
    let known = Offer {
        secrets: Some(Rc::default()),
        ..offer(1)
    };
    assert!(known.retires(&offer(0)) && !known.retires(&Offer::default()));
    assert!(!offer(1).retires(&offer(0)));
}

#[test]
fn a_new_command_falls_back_to_a_replaced_secret_only_if_the_change_cannot_have_finished() {
    let with_secret = |number| Offer {
        secrets: Some(Rc::new([SettingBytes(vec![number])].into())),
        ..offer(number)
    };
    let (subject, now) = (Subject::default(), Instant::now());
    for (was_awaited, is_stopped) in [(true, false), (false, false), (false, true)] {
        let mut earlier = Machine::new(subject, with_secret(0), History::default(), None, now);
        earlier.prove();
        let mut history = earlier.history;
        history.want(Some("1"));
        (history.was_awaited, history.is_stopped) = (was_awaited, is_stopped);
        let mut machine = Machine::new(subject, with_secret(1), history, None, now);
        assert_eq!(machine.state().running.as_deref(), Some("1"));
        assert_eq!(machine.exited(false, String::new(), now), was_awaited);
    }
}

#[test]
fn a_new_command_does_not_fall_back_to_no_settings() {
    let (subject, now) = (Subject::default(), Instant::now());
    let mut earlier = Machine::new(subject, Offer::default(), History::default(), None, now);
    earlier.prove();
    let mut machine = Machine::new(subject, offer(1), earlier.history, None, now);
    assert!(!machine.exited(false, String::new(), now));
}

#[test]
fn new_settings_do_not_bring_a_failed_release_back() {
    let Model {
        mut machine, now, ..
    } = changed_to_one(false);
    machine.order(RestartOrder {
        restarts: 0,
        takes_offer: true,
        awaits_verdict: false,
    });
    assert_eq!(machine.poll(now, |_| true), Some(Action::Restart));
    assert_eq!(machine.start(now), Release::Current);
    assert!(machine.exited(false, String::new(), now));
    assert_eq!(machine.start(now), Release::Previous);
    machine.offer(offer(2));
    machine.permit(Some("2"));
    assert_eq!(machine.poll(now, |_| true), Some(Action::Restart));
    assert_eq!(machine.start(now), Release::Previous);
}

/// An instance whose new release has been healthy for a minute, without a verdict.
fn awaiting_verdict() -> (Machine, Instant) {
    let subject = Subject {
        is_instance: true,
        ..Subject::default()
    };
    let now = Instant::now();
    let mut machine = Machine::new(subject, Offer::default(), History::default(), None, now);
    machine.order(RestartOrder {
        restarts: 0,
        takes_offer: true,
        awaits_verdict: true,
    });
    assert_eq!(machine.poll(now, |_| true), Some(Action::Restart));
    assert_eq!(machine.start(now), Release::Current);
    machine.set_health(Some(true), now);
    let now = now + Duration::from_secs(60);
    assert_eq!(machine.poll(now, |_| true), None);
    assert!(machine.state().is_restarting && !machine.is_release_proven());
    (machine, now)
}

#[test]
fn a_rejected_release_gives_way_to_the_previous_one_once() {
    let (mut machine, now) = awaiting_verdict();
    let rejection = |restarts| Verdict {
        restarts,
        failure: Some("errors".to_owned()),
    };
    machine.verdict(&rejection(1));
    assert_eq!(machine.poll(now, |_| true), None);
    machine.verdict(&rejection(0));
    assert_eq!(machine.poll(now, |_| true), Some(Action::Restart));
    assert_eq!(machine.start(now), Release::Previous);
    machine.verdict(&rejection(0));
    machine.set_health(Some(true), now);
    assert_eq!(machine.poll(now + Duration::from_secs(5), |_| true), None);
    let state = machine.state();
    assert!(!state.is_restarting && state.restart_failure.as_deref() == Some("errors"));
}

#[test]
fn a_deploy_with_settings_that_have_no_predecessor_is_undone_and_its_trial_ends() {
    for has_exited in [false, true] {
        let Model {
            mut machine, now, ..
        } = Model::new(true, false);
        machine.offer(offer(1));
        machine.order(RestartOrder {
            restarts: 0,
            takes_offer: true,
            awaits_verdict: true,
        });
        assert_eq!(machine.poll(now, |_| true), Some(Action::Restart));
        assert_eq!(machine.start(now), Release::Current);
        let now = now + Duration::from_secs(60);
        if has_exited {
            assert!(machine.exited(false, String::new(), now));
        } else {
            assert_eq!(machine.poll(now, |_| true), Some(Action::Restart));
        }
        assert_eq!(machine.start(now), Release::Previous);
        machine.set_health(Some(true), now);
        assert_eq!(machine.poll(now + Duration::from_secs(5), |_| true), None);
        let state = machine.state();
        assert!(machine.is_release_proven() && state.restart_failure.is_some());
        assert_eq!(
            (state.phase, state.is_restarting),
            (SettingsPhase::Current, false)
        );
    }
}

#[test]
fn a_trial_ends_after_a_good_verdict_or_the_loss_of_the_session() {
    for has_verdict in [true, false] {
        let (mut machine, now) = awaiting_verdict();
        if has_verdict {
            machine.verdict(&Verdict {
                restarts: 0,
                failure: None,
            });
        } else {
            machine.set_health(None, now);
            machine.set_health(Some(true), now);
        }
        assert_eq!(machine.poll(now + Duration::from_secs(5), |_| true), None);
        assert!(machine.is_release_proven());
    }
}

#[test]
fn a_rollback_withdraws_all_versions_if_it_restores_an_unknown_one() {
    // A negative number is a rollback to that version.
    for (changes, fall_back) in [
        (&[2][..], Some("3")),
        (&[-2], None),
        (&[-2, 1], Some("2")),
        (&[1, 2, -1], Some("3")),
        (&[1, -3, -1], Some("3")),
        (&[-2, -3], Some("2")),
        (&[1, -3, 2, -1], None),
    ] {
        let (subject, now) = (Subject::default(), Instant::now());
        let mut machine = Machine::new(subject, offer(3), History::default(), None, now);
        for change in changes.iter().copied() {
            machine.loaded = Loaded::of(&machine.offer);
            machine.offer(Offer {
                is_rollback: change < 0,
                ..offer(i8::unsigned_abs(change))
            });
        }
        let before = machine.history.before(machine.offer.version());
        assert_eq!(before.and_then(Offer::version), fall_back, "{changes:?}");
    }
}
