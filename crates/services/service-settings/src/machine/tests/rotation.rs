//! A Secret that is rotated while a change of the Settings has failed.

use std::rc::Rc;
use std::time::{Duration, Instant};

use service_local::protocol::{
    Evidence, History, Proof, SecretSources, SettingBytes, SettingsPhase,
};

use crate::machine::{Action, Machine};
use crate::offer::{Offer, Subject};

/// `MODE` is plain text, and `PASSWORD` is the value `key` of a Secret.
fn version(mode: &str, key: u64, password: &str) -> Offer {
    let bytes = |text: &str| SettingBytes(text.as_bytes().to_vec());
    let env = [("MODE", mode), ("PASSWORD", password)];
    let env = env.map(|(name, value)| (name.to_owned(), bytes(value)));
    Offer {
        version: Some(format!("{mode}-{password}")),
        env: Rc::new(env.into()),
        secrets: Some(Rc::new([bytes(password)].into())),
        secret_sources: Rc::new(SecretSources {
            env: [("PASSWORD".to_owned(), key)].into(),
            ..SecretSources::default()
        }),
        ..Offer::default()
    }
}

struct Instance {
    machine: Machine,
    now: Instant,
}

impl Instance {
    fn start(offer: Offer, history: History<Offer>) -> Self {
        let subject = Subject {
            is_instance: true,
            ..Subject::default()
        };
        let now = Instant::now();
        let machine = Machine::new(subject, offer, history, None, now);
        Self { machine, now }
    }

    /// It has run `good old`, and has returned to that from `bad old`.
    fn after_failed_change() -> Self {
        let mut instance = Self::start(version("good", 1, "old"), History::default());
        instance.pass();
        instance.fail_with(version("bad", 1, "old"));
        instance.pass();
        assert_eq!(instance.values(), "good old");
        instance
    }

    fn wait(&mut self, seconds: u64) -> Option<Action> {
        self.now += Duration::from_secs(seconds);
        self.machine.poll(self.now, |_| true)
    }

    fn pass(&mut self) {
        self.machine.set_health(Some(true), self.now);
        assert_eq!(self.wait(5), None);
    }

    fn crash(&mut self) {
        assert!(self.machine.exited(false, String::new(), self.now));
        self.machine.start(self.now);
    }

    fn fail_with(&mut self, offer: Offer) {
        let version = offer.version.clone();
        self.machine.offer(offer);
        self.machine.permit(version.as_deref());
        assert_eq!(self.wait(0), Some(Action::Restart));
        self.machine.start(self.now);
        self.crash();
    }

    fn values(&self) -> String {
        let values = self.machine.loaded().env.values();
        Vec::from_iter(values.map(|it| String::from_utf8_lossy(&it.0).into_owned())).join(" ")
    }

    fn values_of_new_command(&self) -> String {
        self.new_command().values()
    }

    /// Of the versions that have worked, its node has only the first.
    fn new_command(&self) -> Self {
        let history = &self.machine.history;
        let mut history = history.filter_map(|_| None::<Offer>);
        let first = version("good", 1, "old");
        let proof = Proof {
            version: first.version.clone(),
            evidence: Evidence::Started,
        };
        history.record(proof, first);
        Self::start(self.machine.offer.clone(), history)
    }
}

#[test]
fn a_fall_back_past_the_last_change_keeps_the_rotation() {
    let mut instance = Instance::after_failed_change();
    for password in ["new", "newer"] {
        instance.fail_with(version("bad", 1, password));
        instance.pass();
        let expected = format!("good {password}");
        assert_eq!(instance.values(), expected);
        assert_eq!(instance.values_of_new_command(), expected);
    }
    let state = instance.machine.state();
    assert_eq!(state.running.as_deref(), Some("good-old+bad-newer"));
    assert!(matches!(state.phase, SettingsPhase::Failed { .. }));
    for _ in 0..8 {
        instance.crash();
        assert!(instance.values().ends_with("newer"));
    }
}

#[test]
fn the_fix_of_the_change_needs_no_further_restart() {
    let mut instance = Instance::after_failed_change();
    instance.fail_with(version("bad", 1, "new"));
    instance.pass();
    instance.machine.offer(version("good", 1, "new"));
    assert_eq!(instance.wait(0), Some(Action::Reload(None)));
    assert_eq!(instance.machine.state().phase, SettingsPhase::Current);
}

#[test]
fn a_rotation_that_fails_by_itself_is_undone_at_once() {
    let mut instance = Instance::start(version("good", 1, "old"), History::default());
    instance.pass();
    for password in ["wrong", "worse"] {
        instance.fail_with(version("good", 1, password));
        assert_eq!(instance.values(), "good old");
        instance.pass();
        assert_eq!(instance.values_of_new_command(), "good old");
    }
}

#[test]
fn a_single_change_of_both_is_undone_as_a_whole() {
    let mut instance = Instance::start(version("good", 1, "old"), History::default());
    instance.pass();
    instance.fail_with(version("bad", 1, "new"));
    assert_eq!(instance.values(), "good old");
}

#[test]
fn a_value_from_another_key_is_no_rotation() {
    let mut instance = Instance::after_failed_change();
    instance.fail_with(version("bad", 2, "other"));
    assert_eq!(instance.values(), "good old");
}

#[test]
fn the_old_value_returns_if_the_new_one_fails_with_the_earlier_settings_too() {
    for exits in [true, false] {
        let mut instance = Instance::after_failed_change();
        instance.fail_with(version("bad", 1, "wrong"));
        assert_eq!(instance.values(), "good wrong");
        if exits {
            (0..3).for_each(|_| instance.crash());
        } else {
            assert_eq!(instance.wait(60), Some(Action::Restart));
            instance.machine.start(instance.now);
        }
        instance.pass();
        assert_eq!(instance.values(), "good old");
        assert!(instance.machine.state().needs_old_secrets);
        assert_eq!(instance.values_of_new_command(), "good old");

        instance.fail_with(version("bad", 1, "right"));
        assert_eq!(instance.values(), "good right");
    }
}

#[test]
fn a_new_instance_that_stays_unhealthy_with_the_new_value_returns_to_the_old_one() {
    let mut first = Instance::after_failed_change();
    first.fail_with(version("bad", 1, "wrong"));
    let mut instance = first.new_command();
    assert_eq!(instance.values(), "good wrong");
    assert_eq!(instance.wait(60), Some(Action::Restart));
    instance.machine.start(instance.now);
    assert_eq!(instance.values(), "good old");
    assert!(instance.machine.state().needs_old_secrets);
}

#[test]
fn a_value_that_has_failed_is_not_tried_again() {
    let mut instance = Instance::after_failed_change();
    for password in ["wrong", "worse"] {
        instance.fail_with(version("bad", 1, password));
        assert_eq!(instance.wait(60), Some(Action::Restart));
        instance.machine.start(instance.now);
        assert_eq!(instance.values(), "good old");
        instance.pass();
    }
}

#[test]
fn a_fix_with_a_wrong_value_is_not_its_own_fall_back() {
    let mut instance = Instance::after_failed_change();
    instance.fail_with(version("bad", 1, "new"));
    instance.pass();
    instance.fail_with(version("good", 1, "wrong"));
    assert_eq!(instance.values(), "good new");
}
