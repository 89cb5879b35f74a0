//! The search through the outcomes of a server's conditions.

use std::collections::BTreeMap;

use super::condition::{Paths, Region, Test};

/// Orders sets of paths so that few must be tried to find those that cover another.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PathsKey {
    /// Every path of the set starts with this.
    start: String,
    /// No path of the set is shorter.
    length_min: usize,
    /// Tells the sets with the same start and length apart.
    form: String,
}

impl PathsKey {
    fn of(paths: &Paths) -> Self {
        let (start, length_min, form) = match paths {
            Paths::Prefix(text) => (&**text, text.len(), String::new()),
            Paths::Exact(text) => (&**text, text.len(), "=".to_owned()),
            Paths::Regex(it) => (&*it.start, it.length_min(), format!("~{}", it.text)),
        };
        Self {
            start: start.to_owned(),
            length_min,
            form,
        }
    }

    /// The first possible key with this start and length.
    fn first(start: &str, length_min: usize) -> Self {
        Self {
            start: start.to_owned(),
            length_min,
            form: String::new(),
        }
    }
}

/// The tests of the failed steps. None fails twice, because its outcome is then known.
#[derive(Debug, Default)]
struct FailedTests {
    paths: BTreeMap<PathsKey, Test>,
    others: Vec<Test>,
}

impl FailedTests {
    fn insert(&mut self, test: &Test) {
        match test {
            Test::Path(paths) => drop(self.paths.insert(PathsKey::of(paths), test.clone())),
            _ => self.others.push(test.clone()),
        }
    }

    /// Removes the test that was inserted last.
    fn remove_last(&mut self, test: &Test) {
        match test {
            Test::Path(paths) => drop(self.paths.remove(&PathsKey::of(paths))),
            _ => drop(self.others.pop()),
        }
    }

    fn contains(&self, test: &Test) -> bool {
        match test {
            Test::Path(paths) => self.paths.contains_key(&PathsKey::of(paths)),
            _ => self.others.contains(test),
        }
    }

    /// Whether `region` implies one of the tests. A set of paths covers a different one only if it
    /// contains that one's start.
    fn rule_out(&self, region: &Region) -> bool {
        let start = region.paths.start();
        let prefixes = (0..=start.len()).filter_map(|end| start.get(..end));
        let covering = prefixes.flat_map(|prefix| {
            let range = PathsKey::first(prefix, 0)..PathsKey::first(prefix, start.len() + 1);
            self.paths.range(range).map(|(_, test)| test)
        });
        let is_failed_path = |test: &Test| matches!(test, Test::Path(_)) && self.contains(test);
        self.paths.contains_key(&PathsKey::of(&region.paths))
            || region.others.iter().any(is_failed_path)
            || covering.chain(&self.others).any(|it| region.implies(it))
    }
}

#[derive(Debug)]
enum Step {
    /// Earlier outcomes decide the test.
    Known(bool),
    Passed(Test, Region),
    Failed(Test),
    /// Stands for the failed tests of this many entries at the start of the named list.
    Skipped(String, usize),
    /// The start of a list of rules. The steps of its failed rules stay, and end at this position.
    Rules(Rules, usize),
}

/// Identifies a list of rules together with the outcomes that lead to it.
pub(super) type RulesId = usize;

/// A run's place in a list of `rewrite` rules.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    pub(super) id: RulesId,
    /// The position of its own step.
    position: usize,
    /// So many rules at its start fail in all remaining runs.
    pub(super) failed: usize,
}

/// A run's place in a list of tests.
pub(super) struct List {
    /// The position of its first step.
    start: usize,
    pub(super) skipped: usize,
}

/// A depth-first search. Each run repeats the tests of the previous one up to the last that was
/// assumed to pass, and fails that. So the runs come in the order of first-match routes, and a
/// route needs only the tests that passed.
#[derive(Debug)]
pub(super) struct Search {
    steps: Vec<Step>,
    position: usize,
    failed: FailedTests,
    next_rules_id: RulesId,
    pub(super) region: Region,
}

impl Search {
    pub(super) fn new() -> Self {
        Self {
            steps: Vec::new(),
            position: 0,
            failed: FailedTests::default(),
            next_rules_id: 0,
            region: Region::all(),
        }
    }

    pub(super) fn is_repeating(&self) -> bool {
        self.position < self.steps.len()
    }

    pub(super) fn test(&mut self, test: &Test) -> bool {
        if !self.is_repeating() {
            self.steps.push(self.decide(test));
        }
        self.position += 1;
        match &self.steps[self.position - 1] {
            Step::Known(outcome) => *outcome,
            Step::Failed(_) | Step::Skipped(..) | Step::Rules(..) => false,
            Step::Passed(_, region) => {
                self.region = region.clone();
                true
            }
        }
    }

    /// Starts on a list of tests, of which the first that passes decides. A run need not repeat
    /// those that [`Self::skip`] has dropped, which would take quadratic time.
    pub(super) fn enter_list(&mut self, name: &str) -> List {
        let skipped = |steps: &[Step]| {
            let count = steps.iter().rev().find_map(|step| match step {
                Step::Skipped(list, count) if list == name => Some(*count),
                _ => None,
            });
            count.unwrap_or(0)
        };
        if !self.is_repeating() {
            let count = skipped(&self.steps);
            self.steps.push(Step::Skipped(name.to_owned(), count));
        }
        self.position += 1;
        List {
            start: self.position,
            skipped: skipped(&self.steps[..self.position]),
        }
    }

    /// Drops the tests of the first `count` entries, if they fail in all remaining runs.
    pub(super) fn skip(&mut self, list: &List, count: usize) {
        if !self.is_repeating() && self.is_final_from(list.start) {
            while self.steps.len() > list.start {
                self.pop();
            }
            self.position = list.start;
            if let Some(Step::Skipped(_, skipped)) = self.steps.last_mut() {
                *skipped = count;
            }
        }
    }

    /// Starts on a list of rules, after those that [`Self::pass_over`] has marked. Unlike skipped
    /// entries, they still rule out later tests.
    pub(super) fn enter_rules(&mut self) -> Rules {
        if let Some(&Step::Rules(rules, end)) = self.steps.get(self.position) {
            self.position = end;
            return rules;
        }
        let rules = Rules {
            id: self.next_rules_id,
            position: self.position,
            failed: 0,
        };
        self.next_rules_id += 1;
        self.position += 1;
        self.steps.push(Step::Rules(rules, self.position));
        rules
    }

    /// Lets later runs start after the first `count` rules, if those fail in all of them. Returns
    /// whether they do.
    pub(super) fn pass_over(&mut self, rules: &Rules, count: usize) -> bool {
        let is_final =
            matches!(self.steps[rules.position], Step::Rules(_, end) if self.is_final_from(end));
        if is_final {
            let marked = Rules {
                failed: count,
                ..*rules
            };
            self.steps[rules.position] = Step::Rules(marked, self.position);
        }
        is_final
    }

    /// Whether the steps of this run from `start` on have the same outcome in all remaining runs.
    fn is_final_from(&self, start: usize) -> bool {
        let mut steps = self.steps[start..self.position].iter();
        !steps.any(|it| matches!(it, Step::Passed(..)))
    }

    fn pop(&mut self) -> Option<Step> {
        let step = self.steps.pop()?;
        if let Step::Failed(test) = &step {
            self.failed.remove_last(test);
        }
        Some(step)
    }

    fn decide(&self, test: &Test) -> Step {
        if self.region.implies(test) {
            return Step::Known(true);
        }
        match self.region.narrowed(test) {
            None => Step::Known(false),
            _ if self.failed.contains(test) => Step::Known(false),
            Some(region) if self.failed.rule_out(&region) => Step::Known(false),
            Some(region) if region == self.region => Step::Known(true),
            Some(region) => Step::Passed(test.clone(), region),
        }
    }

    /// Prepares the next run, if there is one.
    pub(super) fn advance(&mut self) -> bool {
        (self.position, self.region) = (0, Region::all());
        while let Some(step) = self.pop() {
            if let Step::Passed(test, _) = step {
                self.failed.insert(&test);
                self.steps.push(Step::Failed(test));
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::nginx::pattern::Regex;

    fn paths() -> impl Strategy<Value = Paths> {
        let regex = r"\^?(\(\?i\))?(/|a|b|\[ab\]|\(/a\|/b\)|\.\*){0,3}\$?";
        prop_oneof![
            "/[ab/]{0,2}".prop_map(|it| Paths::Exact(it.into())),
            "/[ab/]{0,2}".prop_map(|it| Paths::Prefix(it.into())),
            regex.prop_map(|it| Paths::Regex(Regex::search(&it, false).unwrap().into())),
        ]
    }

    proptest! {
        #[test]
        fn the_index_rules_out_what_a_scan_does(
            tests in prop::collection::vec(paths().prop_map(Test::Path), 1..5),
            regions in prop::collection::vec((paths(), prop::option::of(paths())), 24),
        ) {
            let mut failed = FailedTests::default();
            for test in &tests {
                failed.insert(test);
            }
            for (paths, other) in regions {
                let region = Region { paths, others: Vec::from_iter(other.map(Test::Path)) };
                let expected = tests.iter().any(|it| region.implies(it));
                prop_assert_eq!(failed.rule_out(&region), expected, "{:?}", region);
            }
        }
    }
}
