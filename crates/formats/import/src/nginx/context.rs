//! The state of a conversion: its findings, its output, its caches and its budget.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use proxy_syntax::Location;
use serde_json::Value;

use super::directives::finding;
use super::grading::Grading;
use super::input::Loader;
use super::locations::Entry;
use super::pattern::Regex;
use super::rules::RuleList;
use super::syntax::Directive;
use super::tables::{self, Group};
use crate::finding::{Finding, Impact};
use crate::options::Options;
use crate::output::Output;

/// Bounds the work, because each independent `if` doubles the routes. A unit is about one
/// comparison, or one byte that is produced.
const WORK_MAX: usize = 60_000_000;
/// What each value of a `map` adds to that, for its routes on a few ports.
const WORK_PER_VALUE: usize = 8000;

type Groups<'a> = Result<Rc<[Group<'a>]>, String>;
type RuleLists<'a> = Rc<[RuleList<'a>]>;

pub(super) struct Context<'a> {
    pub(super) loader: &'a Loader<'a>,
    pub(super) options: &'a Options,
    pub(super) output: Output,
    pub(super) findings: HashSet<Finding>,
    /// The clusters, by their upstream and settings.
    pub(super) cluster_names: HashMap<String, String>,
    pub(super) clusters: Vec<(&'a Directive, Value)>,
    /// Each `server` block, with the name of a virtual host that it became.
    pub(super) hosts: Vec<(&'a Directive, String)>,
    /// The locations of each block, in the order in which they are tried.
    pub(super) locations: HashMap<*const Directive, Rc<[Entry<'a>]>>,
    /// The `internal` locations, and whether the config itself leads to them.
    pub(super) internal: HashMap<&'a Location, (&'a Directive, bool)>,
    /// The first server that uses each limit zone, with its burst.
    pub(super) zones: HashMap<&'a str, (&'a Location, u64)>,
    pub(super) grading: Grading<'a>,
    /// The number of groups in `tables`.
    pub(super) table_values: usize,
    tables: HashMap<*const Directive, Groups<'a>>,
    regexes: HashMap<(String, bool), Result<Rc<Regex>, String>>,
    /// By block and index file.
    rule_lists: HashMap<(*const Directive, Option<String>), RuleLists<'a>>,
    pub(super) work: usize,
}

impl<'a> Context<'a> {
    pub(super) fn new(loader: &'a Loader<'a>, options: &'a Options) -> Self {
        Self {
            loader,
            options,
            output: Output::default(),
            findings: HashSet::new(),
            cluster_names: HashMap::new(),
            clusters: Vec::new(),
            hosts: Vec::new(),
            locations: HashMap::new(),
            internal: HashMap::new(),
            zones: HashMap::new(),
            grading: Grading::default(),
            table_values: 0,
            tables: HashMap::new(),
            regexes: HashMap::new(),
            rule_lists: HashMap::new(),
            work: 0,
        }
    }

    pub(super) fn report(&mut self, at: &Directive, impact: Impact, consequence: &str) {
        self.findings.insert(finding(at, impact, consequence));
    }

    pub(super) fn add(&mut self, origin: &Directive, resource: Value) {
        self.output
            .add_at(origin.at.clone(), origin.name.clone(), resource);
    }

    pub(super) fn spend(&mut self, work: usize) -> Result<(), String> {
        self.work += work;
        match self.work > WORK_MAX + WORK_PER_VALUE * self.table_values {
            true => Err("the locations and conditions have too many combinations".to_owned()),
            false => Ok(()),
        }
    }

    pub(super) fn groups(&mut self, table: &'a Directive) -> Groups<'a> {
        let entry = self.tables.entry(std::ptr::from_ref(table));
        let read = || {
            let groups = tables::groups(table)?;
            self.table_values += groups.len();
            Ok(Rc::from(groups))
        };
        entry.or_insert_with(read).clone()
    }

    pub(super) fn rule_lists(
        &mut self,
        block: &'a Directive,
        index_file: Option<&str>,
    ) -> RuleLists<'a> {
        let key = (std::ptr::from_ref(block), index_file.map(str::to_owned));
        if let Some(lists) = self.rule_lists.get(&key) {
            return lists.clone();
        }
        let lists = RuleList::all(block, index_file, &mut |it| self.regex(it, false).ok());
        let lists: RuleLists<'a> = lists.into();
        self.rule_lists.insert(key, lists.clone());
        lists
    }

    pub(super) fn regex(&mut self, source: &str, ignores_case: bool) -> Result<Rc<Regex>, String> {
        let entry = self.regexes.entry((source.to_owned(), ignores_case));
        entry
            .or_insert_with(|| Regex::search(source, ignores_case).map(Rc::new))
            .clone()
    }
}
