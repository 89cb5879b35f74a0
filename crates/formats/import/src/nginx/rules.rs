//! Indexes `rewrite` rules by their literal start, so that a rewritten path is tested against few.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::rc::Rc;

use super::pattern::Regex;
use super::pattern::directories::Directories;
use super::syntax::{Directive, SCRIPT};

#[cfg(test)]
thread_local! {
    pub(super) static SKIPS: std::cell::Cell<bool> = const { std::cell::Cell::new(true) };
}

/// Whether runs may skip rules. Tests compare them with runs that do not.
pub(super) fn may_skip() -> bool {
    #[cfg(test)]
    return SKIPS.get();
    #[cfg(not(test))]
    true
}

/// Consecutive `rewrite` rules.
pub(super) struct RuleList<'a> {
    /// The position of the first in its block's script.
    pub(super) first: usize,
    pub(super) rules: Rc<[Rule<'a>]>,
    /// The indexes in `rules`, by the text that a path must start with.
    by_start: BTreeMap<String, Vec<usize>>,
}

pub(super) struct Rule<'a> {
    pub(super) at: &'a Directive,
    /// `None` if it is invalid.
    pub(super) regex: Option<Rc<Regex>>,
}

impl<'a> RuleList<'a> {
    /// The lists of a block. With `index_file`, they are for the directory that has this file.
    pub(super) fn all(
        block: &'a Directive,
        index_file: Option<&str>,
        parse: &mut dyn FnMut(&str) -> Option<Rc<Regex>>,
    ) -> Vec<Self> {
        let script = Vec::from_iter(block.all(SCRIPT));
        let (mut lists, mut first) = (Vec::new(), 0);
        for chunk in script.split(|it| it.name != "rewrite") {
            let (mut rules, mut by_start) = (Vec::new(), BTreeMap::<String, Vec<usize>>::new());
            for (index, &at) in chunk.iter().enumerate() {
                let regex = parse(at.arg(0));
                let rule = Rule { at, regex };
                if let Some(start) = rule.start(index_file) {
                    by_start.entry(start).or_default().push(index);
                }
                rules.push(rule);
            }
            lists.push(Self {
                first,
                rules: rules.into(),
                by_start,
            });
            first += chunk.len() + 1;
        }
        lists
    }

    /// The indexes from `from` on, in order, of the rules that may match a path with this start.
    pub(super) fn candidates(&self, start: &str, from: usize) -> Vec<usize> {
        let mut found = Vec::new();
        for end in 0..start.len() {
            let shorter = start.get(..end).and_then(|it| self.by_start.get(it));
            found.extend(shorter.into_iter().flatten().copied());
        }
        let longer = self.by_start.range::<str, _>((Included(start), Unbounded));
        for (_, indexes) in longer.take_while(|(text, _)| text.starts_with(start)) {
            found.extend_from_slice(indexes);
        }
        found.retain(|it| *it >= from);
        found.sort_unstable();
        found
    }
}

impl Rule<'_> {
    /// `None` if no path matches. Empty if the test fails with an error, which must not be skipped.
    fn start(&self, index_file: Option<&str>) -> Option<String> {
        let Some(regex) = &self.regex else {
            return Some(String::new());
        };
        match index_file.map(|name| regex.directories_with(name)) {
            None | Some(Ok(Directories::Same)) => Some(regex.start.clone()),
            Some(Ok(Directories::Matching(directories))) => Some(directories.start),
            Some(Ok(Directories::All) | Err(_)) => Some(String::new()),
            Some(Ok(Directories::None)) => None,
        }
    }
}
