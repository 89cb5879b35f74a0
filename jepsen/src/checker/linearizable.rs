//! Linearizability: is there one order of all calls that explains every answer?
//!
//! Owns the search, after Wing and Gong, with Lowe's memory of configurations and his rule that a
//! call is placed only when an answer asks for it. Knows no register or lock: a [`Model`] does.
//! Takes the history of one key; [`by_key`] parts a longer one, for keys are linearizable each
//! by itself.

mod register;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

pub(crate) use register::{Register, RegisterOp, RegisterResult};

use super::{Anomaly, describe};
use crate::history::{Call, Completion};

/// What is believed to behave like one object that takes one call after the other.
pub(crate) trait Model {
    type Input: Clone + Debug;
    type Output: Clone + PartialEq + Debug;
    /// Its default is how every history begins.
    type State: Clone + Eq + Hash + Default + Debug;

    /// The state after a call, or None if the call cannot have had this output in this state.
    /// An output of None is an unknown one, which every state permits.
    fn step(
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// Of each call, the one other call without which it never has an effect, if there is one: its
    /// condition comes once, and goes for good. Like [`Self::hints`], it only makes the search shorter.
    fn causes(calls: &[Call<Self::Input, Self::Output>]) -> Vec<Option<usize>> {
        vec![None; calls.len()]
    }

    /// What the whole history tells of each call. Never needed for a right verdict, but dozens of
    /// calls of unknown outcome take too long without.
    fn hints(calls: &[Call<Self::Input, Self::Output>]) -> Vec<Hint<Self::Output>> {
        calls.iter().map(|_| Hint::None).collect()
    }
}

/// What the whole history tells of one call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Hint<O> {
    None,
    /// If it took effect, this would have been its output.
    Output(O),
    /// It never changes a state. So it takes effect as soon as one permits it, for waiting would
    /// gain it nothing; or never, if its outcome is unknown.
    ReadOnly,
    /// Its outcome is unknown, and nobody can tell its effect from that of the earlier call with
    /// this index, whose outcome is unknown too.
    EquivalentTo(usize),
}

/// Configurations to look at for one answer: some hundred megabytes. Tests are slower, and wait less.
const CONFIGS_MAX: usize = if cfg!(test) { 10_000 } else { 300_000 };
/// Steps of the model for one history: some seconds.
const STEPS_MAX: usize = 20_000_000;
/// How many calls and states of a kind a violation shows.
const EVIDENCE_MAX: usize = 8;

/// Parts a history by key; `split` takes an input apart into its key and what the model knows.
pub(crate) fn by_key<I, O: Clone, K: Ord, J>(
    calls: &[Call<I, O>],
    split: impl Fn(&I) -> (K, J),
) -> BTreeMap<K, Vec<Call<J, O>>> {
    let mut keys: BTreeMap<K, Vec<Call<J, O>>> = BTreeMap::new();
    for call in calls {
        let (key, input) = split(&call.input);
        keys.entry(key).or_default().push(Call {
            process: call.process,
            invoked: call.invoked,
            input,
            completion: call.completion.clone(),
        });
    }
    keys
}

/// Looks for an order of all calls in which each took effect between its begin and its end. A
/// search that grows too large ends as [`Anomaly::is_undecided`].
pub(crate) fn check<M: Model>(calls: &[Call<M::Input, M::Output>]) -> Result<(), Anomaly> {
    let mut search = Search::<M>::new(calls);
    let mut configs = vec![Config::default()];
    let mut completed = Vec::new();
    for (_, is_end, index) in events(calls) {
        if !is_end {
            search.invoke(index);
            continue;
        }
        let next = search.complete(&configs, index)?;
        if next.is_empty() {
            return Err(search.anomaly(&configs, index, &completed));
        }
        configs = next;
        completed.push(index);
    }
    Ok(())
}

/// Begins and ends (`true`) of calls in the order of time. What happens in the same instant is
/// taken for concurrent, so begins come first.
fn events<I, O>(calls: &[Call<I, O>]) -> Vec<(Duration, bool, usize)> {
    let mut events = Vec::new();
    for (index, call) in calls.iter().enumerate() {
        match &call.completion {
            Completion::Ok { at, .. } => {
                events.extend([(call.invoked, false, index), (*at, true, index)]);
            }
            Completion::Unknown => events.push((call.invoked, false, index)),
            Completion::Fail { .. } => {}
        }
    }
    events.sort_unstable();
    events
}

/// One way in which it may have gone so far.
#[derive(Clone, Default)]
struct Config<S> {
    state: S,
    /// Calls that took effect and whose answers are still to come, sorted.
    linearized: Vec<usize>,
    /// Calls of unknown outcome that took effect and might do so again, sorted.
    used: Vec<usize>,
}

/// Configurations seen. Who needed fewer calls of unknown outcome for the same can do all that
/// others can, so only the least sets of them are kept.
struct Seen<S> {
    least: HashMap<(S, Vec<usize>), Vec<Vec<usize>>>,
    count: usize,
}

impl<S: Clone + Eq + Hash> Seen<S> {
    fn new() -> Self {
        Self {
            least: HashMap::new(),
            count: 0,
        }
    }

    /// Whether it is new, and no other makes it superfluous.
    fn insert(&mut self, config: &Config<S>) -> bool {
        let key = (config.state.clone(), config.linearized.clone());
        let sets = self.least.entry(key).or_default();
        if sets.iter().any(|set| is_subset(set, &config.used)) {
            return false;
        }
        let before = sets.len();
        sets.retain(|set| !is_subset(&config.used, set));
        sets.push(config.used.clone());
        self.count = self.count + sets.len() - before;
        true
    }

    fn into_configs(self) -> Vec<Config<S>> {
        let all = self.least.into_iter().flat_map(|((state, placed), sets)| {
            sets.into_iter().map(move |used| Config {
                state: state.clone(),
                linearized: placed.clone(),
                used,
            })
        });
        all.collect()
    }
}

/// Whether all of `few` is in `many`; both are sorted.
fn is_subset(subset: &[usize], set: &[usize]) -> bool {
    subset.len() <= set.len() && subset.iter().all(|item| set.binary_search(item).is_ok())
}

fn insert(set: &mut Vec<usize>, value: usize) {
    if let Err(place) = set.binary_search(&value) {
        set.insert(place, value);
    }
}

struct Search<'a, M: Model> {
    calls: &'a [Call<M::Input, M::Output>],
    /// What each call gave, as far as anybody knows.
    outputs: Vec<Option<M::Output>>,
    /// Of calls that nobody can tell apart, the earlier ones take effect first.
    after: Vec<Option<usize>>,
    read_only: Vec<bool>,
    causes: Vec<Option<usize>>,
    completed: Vec<bool>,
    /// Calls that have begun and whose answers are still to come.
    open: Vec<usize>,
    /// Calls of unknown outcome that have begun.
    unknown: Vec<usize>,
    steps: usize,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(calls: &'a [Call<M::Input, M::Output>]) -> Self {
        let hints = M::hints(calls);
        let mut by_time: Vec<_> = (0..calls.len()).collect();
        by_time.sort_by_key(|&index| calls[index].invoked);
        let mut last_alike = HashMap::new();
        let mut after = vec![None; calls.len()];
        for index in by_time {
            if let Hint::EquivalentTo(first) = hints[index] {
                after[index] = last_alike.insert(first, index);
            }
        }
        let idle = hints.iter().map(|hint| matches!(hint, Hint::ReadOnly));
        let idle = idle.collect();
        let outputs = calls.iter().zip(hints).map(|(call, hint)| match hint {
            Hint::Output(output) => Some(output),
            _ => match &call.completion {
                Completion::Ok { output, .. } => Some(output.clone()),
                _ => None,
            },
        });
        Self {
            calls,
            outputs: outputs.collect(),
            after,
            read_only: idle,
            causes: M::causes(calls),
            completed: vec![false; calls.len()],
            open: Vec::new(),
            unknown: Vec::new(),
            steps: 0,
        }
    }

    fn invoke(&mut self, index: usize) {
        match self.calls[index].completion {
            Completion::Unknown if self.read_only[index] => {}
            Completion::Unknown => self.unknown.push(index),
            _ => self.open.push(index),
        }
    }

    /// All ways to go on in which the call took effect that is answered now.
    fn complete(
        &mut self,
        configs: &[Config<M::State>],
        index: usize,
    ) -> Result<Vec<Config<M::State>>, Anomaly> {
        let mut seen = Seen::new();
        let mut next = Seen::new();
        let mut queue: VecDeque<_> = configs.iter().cloned().collect();
        while let Some(mut config) = queue.pop_front() {
            self.linearize_reads(&mut config);
            if let Ok(place) = config.linearized.binary_search(&index) {
                config.linearized.remove(place);
                next.insert(&config);
                continue;
            }
            self.steps += self.open.len() + self.unknown.len();
            if seen.count + next.count > CONFIGS_MAX || self.steps > STEPS_MAX {
                return Err(Anomaly::undecided(
                    "too many orders are possible; shorter histories per key help",
                ));
            }
            for config in self.successors(&config) {
                if seen.insert(&config) {
                    queue.push_back(config);
                }
            }
        }
        self.open.retain(|&open| open != index);
        self.completed[index] = true;
        Ok(next.into_configs())
    }

    /// Places the idle calls that the state permits.
    fn linearize_reads(&self, config: &mut Config<M::State>) {
        for &index in &self.open {
            if self.read_only[index] && self.step(&config.state, index).is_some() {
                insert(&mut config.linearized, index);
            }
        }
    }

    /// What may come next: one more call takes effect.
    fn successors(&self, config: &Config<M::State>) -> Vec<Config<M::State>> {
        let mut successors = Vec::new();
        let mut follow = |state, index, is_open| {
            let mut next = Config {
                state,
                ..config.clone()
            };
            insert(
                if is_open {
                    &mut next.linearized
                } else {
                    &mut next.used
                },
                index,
            );
            let used = next.used.iter().copied();
            next.used = used.filter(|&used| !self.is_spent(&next, used)).collect();
            successors.push(next);
        };
        for &index in &self.open {
            if config.linearized.binary_search(&index).is_err()
                && let Some(state) = self.step(&config.state, index)
            {
                follow(state, index, true);
            }
        }
        let used = |index: &usize| config.used.binary_search(index).is_ok();
        for &index in &self.unknown {
            if !used(&index)
                && self.after[index].as_ref().is_none_or(used)
                && let Some(state) = self.step(&config.state, index)
                && state != config.state
            {
                follow(state, index, false);
            }
        }
        successors
    }

    /// Whether a call that had an effect cannot have one again, so that it does not matter whether it did.
    /// Its cause came before it, so this asks in no circle.
    fn is_spent(&self, config: &Config<M::State>, index: usize) -> bool {
        let acts = |next| next != config.state;
        let came = |cause: usize| {
            self.completed[cause]
                || config.linearized.binary_search(&cause).is_ok()
                || config.used.binary_search(&cause).is_ok()
                || self.is_spent(config, cause)
        };
        self.causes[index].is_some_and(came) && !self.step(&config.state, index).is_some_and(acts)
    }

    fn step(&self, state: &M::State, index: usize) -> Option<M::State> {
        M::step(
            state,
            &self.calls[index].input,
            self.outputs[index].as_ref(),
        )
    }

    fn anomaly(&self, before: &[Config<M::State>], index: usize, completed: &[usize]) -> Anomaly {
        let call = |&index: &usize| format!("  {}", describe(&self.calls[index]));
        let mut evidence = vec!["this call has no place:".to_owned(), call(&index)];
        evidence.push("possible states before its answer, and calls that had taken effect:".into());
        evidence.extend(before.iter().take(EVIDENCE_MAX).map(|config| {
            let early = config.linearized.iter().chain(&config.used);
            let early: Vec<_> = early.map(|&index| &self.calls[index].input).collect();
            format!("  {:?}, with {early:?}", config.state)
        }));
        evidence.push("the last answers before it:".into());
        evidence.extend(completed.iter().rev().take(EVIDENCE_MAX).rev().map(call));
        evidence.push("other calls under way:".into());
        let others = self.open.iter().chain(self.unknown.iter().rev());
        evidence.extend(others.take(EVIDENCE_MAX).map(call));
        let what = format!(
            "not linearizable: the first {} answers have an order, the next one fits into none",
            completed.len()
        );
        Anomaly::new(what, evidence)
    }
}

#[cfg(test)]
mod logs;
#[cfg(test)]
pub(super) mod tests;
