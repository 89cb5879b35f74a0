//! The simulated application. Times are in seconds.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use service_local::protocol::{OnChange, SettingBytes, Settings};

pub(crate) fn pick<T: Copy>(rng: &mut StdRng, all: &[T]) -> T {
    all[rng.random_range(0..all.len())]
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Application {
    pub(crate) has_port: bool,
    pub(crate) reloads: bool,
    pub(crate) ignores_stop_signal: bool,
    pub(crate) exits_with_zero: bool,
    pub(crate) falls_back: bool,
    start_time: u64,
    listens_before_ready: bool,
}

/// What a version does to the application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// This includes wrong responses, which only a person notices and rolls back.
    None,
    ExitsAfter(u64),
    NeverListens,
    /// A reload ignores it, as nginx ignores a typo.
    BreaksStart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) number: usize,
    pub(crate) effect: Effect,
    /// The value of its Secret.
    pub(crate) password: u8,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Process {
    pub(crate) version: Version,
    pub(crate) exits_at: Option<u64>,
    /// Its exit has a cause outside its version.
    pub(crate) is_disturbed: bool,
    listens_at: u64,
}

impl Application {
    pub(crate) fn draw(rng: &mut StdRng) -> Self {
        Self {
            has_port: rng.random_bool(0.7),
            reloads: rng.random_bool(0.25),
            ignores_stop_signal: rng.random_bool(0.2),
            exits_with_zero: rng.random_bool(0.3),
            falls_back: rng.random_bool(0.85),
            start_time: pick(rng, &[1, 7, 14]),
            listens_before_ready: rng.random_bool(0.4),
        }
    }

    pub(crate) fn settings(self, version: Version) -> Settings {
        let name = version.number.to_string();
        Settings {
            files: [("number".to_owned(), SettingBytes(name.clone().into()))].into(),
            version: Some(name),
            secrets: Some([SettingBytes(vec![version.password])].into()),
            is_final: !self.falls_back,
            on_change: match self.reloads {
                true => OnChange::Signal("HUP".into()),
                false => OnChange::Restart,
            },
            start_timeout: Duration::from_secs(20),
            min_healthy_time: Duration::from_secs(5),
            ..Settings::default()
        }
    }

    pub(crate) fn start(self, version: Version, now: u64) -> Process {
        let ready_at = now + self.start_time;
        Process {
            version,
            is_disturbed: false,
            listens_at: if self.listens_before_ready {
                now + 1
            } else {
                ready_at
            },
            exits_at: match version.effect {
                Effect::ExitsAfter(time) => Some(ready_at + time),
                Effect::BreaksStart => Some(ready_at),
                Effect::None | Effect::NeverListens => None,
            },
        }
    }
}

impl Process {
    pub(crate) fn disturb(&mut self, now: u64) {
        (self.exits_at, self.is_disturbed) = (Some(now + 1), true);
    }

    pub(crate) fn reload(&mut self, version: Version, now: u64) {
        (self.version, self.is_disturbed) = (version, false);
        self.exits_at = match version.effect {
            Effect::ExitsAfter(time) => Some(now + 1 + time),
            _ => None,
        };
    }

    pub(crate) fn listens(self, now: u64) -> bool {
        now >= self.listens_at && self.version.effect != Effect::NeverListens
    }
}
