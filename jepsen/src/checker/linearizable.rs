//! The linearizability checker: is there one order of all calls that explains every result?
//!
//! The search is Wing and Gong's, with Lowe's memoization of configurations and just-in-time
//! linearization. It is generic over a [`Model`] and checks one key at a time: linearizability is
//! compositional, so [`by_key`] splits longer histories.

mod register;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

pub(crate) use register::{Register, RegisterOp, RegisterResult};

use super::{Anomaly, describe};
use crate::history::{Call, Completion};

/// The sequential specification of an object.
pub(crate) trait Model {
    type Input: Clone + Debug;
    type Output: Clone + PartialEq + Debug;
    /// The default is the initial state.
    type State: Clone + Eq + Hash + Default + Debug;

    /// The state after a call, or `None` if the call cannot return this output in this state. An
    /// `output` of `None` is unknown and fits every state.
    fn step(
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// For each call, the one other call that must precede it for it to have an effect, if any. Its
    /// precondition then holds once and never again. Like [`Self::hints`], this only prunes the
    /// search.
    fn causes(calls: &[Call<Self::Input, Self::Output>]) -> Vec<Option<usize>> {
        vec![None; calls.len()]
    }

    /// What the whole history reveals about each call. Hints never change the verdict, but without
    /// them dozens of calls with unknown outcomes take too long.
    fn hints(calls: &[Call<Self::Input, Self::Output>]) -> Vec<Hint<Self::Output>> {
        calls.iter().map(|_| Hint::None).collect()
    }
}

/// What the whole history reveals about one call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Hint<O> {
    None,
    /// If it took effect, this would have been its output.
    Output(O),
    /// It never changes the state, so it is linearized as soon as a state permits it, or never if
    /// its outcome is unknown.
    ReadOnly,
    /// Its outcome is unknown, and its effect is indistinguishable from that of the earlier call
    /// with this index, whose outcome is unknown too.
    EquivalentTo(usize),
}

/// Maximum configurations per completion: a few hundred megabytes. Lower in tests, which run
/// unoptimized.
const CONFIGS_MAX: usize = if cfg!(test) { 10_000 } else { 300_000 };
/// Maximum model steps per history: a few seconds.
const STEPS_MAX: usize = 20_000_000;
/// Maximum number of calls or states in each part of the evidence.
const EVIDENCE_MAX: usize = 8;

/// Splits a history by key. `split` separates an input into its key and the model's input.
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

/// Searches for an order in which each call takes effect between its invocation and its completion.
/// If the search grows too large, the result is [`Anomaly::is_undecided`].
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

/// Invocations and completions (`true`) in time order. Events at the same instant count as
/// concurrent, so invocations come first.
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

/// A configuration: one possible linearization of the history so far.
#[derive(Clone, Default)]
struct Config<S> {
    state: S,
    /// Calls that took effect but have not completed yet, sorted.
    linearized: Vec<usize>,
    /// Calls with unknown outcomes that took effect and could otherwise do so again, sorted.
    used: Vec<usize>,
}

/// The visited configurations. One that used a subset of another's unknown calls subsumes it, so
/// only minimal sets are kept.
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

    /// Adds a configuration unless an existing one subsumes it, and returns whether it was added.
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

/// Whether `subset` is contained in `set`; both are sorted.
fn is_subset(subset: &[usize], set: &[usize]) -> bool {
    subset.len() <= set.len() && subset.iter().all(|index| set.binary_search(index).is_ok())
}

fn insert(set: &mut Vec<usize>, value: usize) {
    if let Err(place) = set.binary_search(&value) {
        set.insert(place, value);
    }
}

struct Search<'a, M: Model> {
    calls: &'a [Call<M::Input, M::Output>],
    /// Each call's output, if known.
    outputs: Vec<Option<M::Output>>,
    /// Among equivalent calls, the one that must take effect before this one.
    after: Vec<Option<usize>>,
    read_only: Vec<bool>,
    causes: Vec<Option<usize>>,
    completed: Vec<bool>,
    /// Calls that have been invoked and will complete later.
    open: Vec<usize>,
    /// Calls with unknown outcomes that have been invoked.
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

    /// Returns all configurations in which the call at `index`, which completes now, has taken
    /// effect.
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
                    "too many possible orders; use shorter histories per key",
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

    /// Linearizes the read-only calls that the state permits.
    fn linearize_reads(&self, config: &mut Config<M::State>) {
        for &index in &self.open {
            if self.read_only[index] && self.step(&config.state, index).is_some() {
                insert(&mut config.linearized, index);
            }
        }
    }

    /// The configurations in which one more call takes effect.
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

    /// Whether a call can never take effect again, so that it need not be tracked in `used`. The
    /// recursion terminates because a cause precedes its call.
    fn is_spent(&self, config: &Config<M::State>, index: usize) -> bool {
        let acts = |next| next != config.state;
        let took_effect = |cause: usize| {
            self.completed[cause]
                || config.linearized.binary_search(&cause).is_ok()
                || config.used.binary_search(&cause).is_ok()
                || self.is_spent(config, cause)
        };
        self.causes[index].is_some_and(took_effect)
            && !self.step(&config.state, index).is_some_and(acts)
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
        let mut evidence = vec!["this call cannot be linearized:".to_owned(), call(&index)];
        evidence
            .push("possible states before it completed, and calls that had taken effect:".into());
        evidence.extend(before.iter().take(EVIDENCE_MAX).map(|config| {
            let early = config.linearized.iter().chain(&config.used);
            let early: Vec<_> = early.map(|&index| &self.calls[index].input).collect();
            format!("  {:?}, with {early:?}", config.state)
        }));
        evidence.push("the last calls completed before it:".into());
        evidence.extend(completed.iter().rev().take(EVIDENCE_MAX).rev().map(call));
        evidence.push("other calls in flight:".into());
        let others = self.open.iter().chain(self.unknown.iter().rev());
        evidence.extend(others.take(EVIDENCE_MAX).map(call));
        let summary = format!(
            "not linearizable: the first {} completed calls have a valid order, but the next one \
             does not fit",
            completed.len()
        );
        Anomaly::new(summary, evidence)
    }
}

#[cfg(test)]
mod logs;
#[cfg(test)]
pub(super) mod tests;
