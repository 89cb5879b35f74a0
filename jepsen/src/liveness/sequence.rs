//! The steps of a liveness run, their text form, and drawing them from a seed.
//!
//! Targets are roles and positions instead of names, so any part of a sequence is a sequence too.

use std::fmt::{self, Display, Formatter};
use std::str::FromStr;

use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// A fault or an operator's action. `jepsen/README.md` describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Action {
    Kill,
    Stop,
    Pause,
    Isolate,
    ThinLink,
    SmallPackets,
    HangDisk,
    FailDisk,
    ClockAhead,
    ClockBack,
    Heal,
    Replace,
    Remove,
    Move,
    Upgrade,
    Recover,
    Keep,
    Add,
    RotateCa,
    RotateGossipKey,
    RotateDataKey,
    Expire,
    LargeValues,
    Backup,
    Restore,
}

/// The machines that a step affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Target {
    /// The oldest server.
    #[value(name = "1")]
    First,
    #[value(name = "2")]
    Second,
    #[value(name = "3")]
    Third,
    Leader,
    Newest,
    /// The oldest server with a fault.
    Faulty,
    All,
    Agent,
    /// The machine that joins next.
    Next,
    /// The servers outside the majority. Such a step comes last.
    Others,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Step {
    pub(super) action: Action,
    pub(super) target: Option<Target>,
}

impl Action {
    /// The faults with which a server cannot work at all.
    pub(super) const DISABLING: [Self; 6] = [
        Self::Kill,
        Self::Stop,
        Self::Pause,
        Self::Isolate,
        Self::HangDisk,
        Self::FailDisk,
    ];

    pub(super) fn changes_clock(self) -> bool {
        matches!(self, Self::ClockAhead | Self::ClockBack)
    }

    /// The targets to draw from. Repetition adds weight.
    fn targets(self) -> &'static [Target] {
        use Target::{Agent, All, Faulty, First, Leader, Newest, Next, Second, Third};
        match self {
            Self::Kill | Self::Stop | Self::FailDisk => &[Leader, Second, Third, Newest, All],
            Self::Pause | Self::HangDisk => &[Leader, Leader, Second, Third],
            Self::Isolate | Self::SmallPackets | Self::ClockAhead | Self::ClockBack => {
                &[Leader, Leader, Second, Third, Agent]
            }
            Self::ThinLink => &[Next, Next, Next, Leader, Third],
            Self::Heal | Self::Keep => &[Faulty, Faulty, Newest, Second],
            Self::Replace | Self::Remove | Self::Move | Self::Upgrade | Self::Recover => {
                &[First, Second, Leader, Faulty]
            }
            _ => &[],
        }
    }

    /// Faults are declared first.
    fn is_fault(self) -> bool {
        self <= Self::ClockBack
    }

    /// Membership changes are what faults interact with most.
    fn weight(self) -> u32 {
        match self {
            Self::Keep | Self::LargeValues => 0,
            Self::Replace => 7,
            Self::Add | Self::ThinLink => 3,
            Self::Heal | Self::HangDisk => 2,
            _ => 1,
        }
    }
}

/// The sequence of a seed: rounds of a fault and the actions under it, a preference for the
/// majority, and a last fault.
pub(super) fn generate(seed: u64) -> Vec<Step> {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let mut actions: Vec<Action> = Vec::new();
    let (faults, others): (Vec<Action>, Vec<Action>) = Action::value_variants()
        .iter()
        .partition(|it| it.is_fault());
    for _ in 0..rng.random_range(1..=3) {
        actions.extend(faults.choose_weighted(rng, |it| it.weight()));
        actions.extend(rng.random_bool(0.3).then_some(Action::LargeValues));
        for _ in 0..rng.random_range(1..=2) {
            actions.extend(others.choose_weighted(rng, |it| it.weight()));
        }
    }
    actions.push(Action::Keep);
    let aim = |action: Action| Step {
        action,
        target: action.targets().choose(rng).copied(),
    };
    let mut steps: Vec<Step> = actions.into_iter().map(aim).collect();
    let last = Action::DISABLING
        .choose(rng)
        .filter(|_| rng.random_bool(0.8));
    steps.extend(last.map(|&action| Step {
        action,
        target: Some(Target::Others),
    }));
    steps
}

pub(super) fn text(steps: &[Step]) -> String {
    Vec::from_iter(steps.iter().map(Step::to_string)).join(" ")
}

fn name(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value().expect("no variant is skipped");
    value.get_name().to_owned()
}

fn parse<T: ValueEnum>(text: &str) -> Result<T, String> {
    T::from_str(text, false).map_err(|_| {
        let known = Vec::from_iter(T::value_variants().iter().map(name));
        format!("`{text}` is not one of {}", known.join(", "))
    })
}

impl Display for Step {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&name(&self.action))?;
        self.target
            .iter()
            .try_for_each(|target| write!(f, ":{}", name(target)))
    }
}

impl FromStr for Step {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (action, target): (Action, _) = match text.split_once(':') {
            Some((action, target)) => (parse(action)?, Some(parse(target)?)),
            None => (parse(text)?, None),
        };
        match (action.targets(), target) {
            ([], Some(_)) => Err(format!("`{}` takes no target", name(&action))),
            ([_, ..], None) => Err(format!("`{text}` needs a target, as in `{text}:leader`")),
            _ => Ok(Self { action, target }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn printed_sequences_replay_and_cover_every_action() {
        let mut drawn = BTreeSet::new();
        for seed in 0..200 {
            let printed = text(&generate(seed));
            let parsed: Vec<Step> = printed.split(' ').map(|it| it.parse().unwrap()).collect();
            assert_eq!(parsed, generate(seed));
            drawn.extend(parsed.iter().map(|step| step.action));
        }
        assert_eq!(Vec::from_iter(drawn), Action::value_variants());
        for wrong in ["", "kill", "kill:", "kill:4", "backup:1", "flood:1"] {
            assert!(wrong.parse::<Step>().is_err(), "{wrong}");
        }
    }
}
