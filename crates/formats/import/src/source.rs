//! The parsed input files, with a record of which values were read and what was found in them.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::sync::Arc;

use proxy_syntax::expansion::{ERROR_BYTES_MAX, ExpansionLimit, LIST_IS_FULL};
use proxy_syntax::tree::{Node, Position, Value};
use proxy_syntax::{Diagnostic, Location, parse_trees, with_root_cause};

use crate::finding::{Finding, Impact};

const UNRECOGNISED: &str = "this field is not recognised here, so its effect is lost; check its \
                            spelling, or set up the equivalent by hand";

/// The values of all inputs. A value is identified by its index.
#[derive(Debug, Default)]
pub(crate) struct Source {
    pub(crate) slots: Vec<Slot>,
    pub(crate) documents: Vec<usize>,
    findings: RefCell<Vec<Finding>>,
    /// The findings so far. A field that several resources share is read once for each.
    reported: RefCell<HashSet<(usize, Impact, String)>>,
    errors: RefCell<Vec<Diagnostic>>,
    error_bytes: Cell<usize>,
    /// For the values of all inputs, including the files that are embedded in them.
    value_limit: ExpansionLimit,
    /// For the findings, each of which repeats the path of its field.
    finding_limit: Cell<ExpansionLimit>,
}

/// One value of an input.
#[derive(Debug)]
pub(crate) struct Slot {
    /// For a value in a map, the location of its key.
    pub(crate) location: Location,
    pub(crate) parent: Option<usize>,
    pub(crate) step: Step,
    pub(crate) content: Content,
    progress: Cell<Progress>,
}

/// How a value is reached from its parent.
#[derive(Debug)]
pub(crate) enum Step {
    Document,
    Key(Box<str>),
    Index(usize),
}

#[derive(Debug)]
pub(crate) enum Content {
    Null,
    Scalar(Box<str>),
    List(Vec<usize>),
    Map(Vec<usize>),
}

/// How far a converter has dealt with a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Progress {
    Unread,
    /// Its parts are accounted for one by one.
    Entered,
    /// It was carried over or reported, with everything in it.
    Done,
}

impl Source {
    /// Parses inputs, given as pairs of name and text.
    pub(crate) fn parse(inputs: &[(&str, &str)]) -> Result<Self, Vec<Diagnostic>> {
        let limit = ExpansionLimit::for_input(inputs.iter().map(|(_, text)| text.len()).sum());
        let mut source = Self {
            value_limit: limit,
            finding_limit: Cell::new(limit),
            ..Self::default()
        };
        let mut errors = Vec::new();
        for (name, text) in inputs {
            errors.extend(source.add(name, text, 0).err().into_iter().flatten());
        }
        if errors.is_empty() {
            Ok(source)
        } else {
            Err(errors)
        }
    }

    /// Adds the documents of `text`, which follows `lines_before` lines of the input `name`.
    pub(crate) fn add(
        &mut self,
        name: &str,
        text: &str,
        lines_before: usize,
    ) -> Result<(), Vec<Diagnostic>> {
        let (file, text) = (Arc::from(name), "\n".repeat(lines_before) + text);
        for tree in with_root_cause(name, &text, |text| parse_trees(name, text))? {
            let location = location(&file, tree.position);
            if let Err(text) = self.value_limit.charge(tree.size()) {
                return Err(vec![Diagnostic::new(name, "", &text).at(Some(location))]);
            }
            let id = self.insert(tree, location, None, Step::Document);
            self.documents.push(id);
        }
        Ok(())
    }

    fn insert(&mut self, node: Node, at: Location, parent: Option<usize>, step: Step) -> usize {
        let (id, file) = (self.slots.len(), at.file.clone());
        self.slots.push(Slot {
            location: at,
            parent,
            step,
            content: Content::Null,
            progress: Cell::new(Progress::Unread),
        });
        if node.is_null() {
            return id;
        }
        let mut child = |node: Node, position: Position, step: Step| {
            self.insert(node, location(&file, position), Some(id), step)
        };
        let content = match node.value {
            Value::Scalar(text, _) => Content::Scalar(text),
            Value::List(items) => {
                let items = items.into_iter().enumerate().map(|(index, item)| {
                    let position = item.position;
                    child(item, position, Step::Index(index))
                });
                Content::List(items.collect())
            }
            Value::Map(entries) => {
                let entries = entries.into_iter();
                let entries = entries.map(|it| child(it.node, it.position, Step::Key(it.key)));
                Content::Map(entries.collect())
            }
        };
        self.slots[id].content = content;
        id
    }

    /// Records progress on a value, which also enters the values around it.
    pub(crate) fn advance(&self, id: usize, progress: Progress) {
        let slot = &self.slots[id];
        let before = slot.progress.replace(slot.progress.get().max(progress));
        if let (Progress::Unread, Some(parent)) = (before, slot.parent) {
            self.advance(parent, Progress::Entered);
        }
    }

    /// The path of a value in its document.
    pub(crate) fn path(&self, id: usize) -> String {
        let slot = &self.slots[id];
        let outer = slot.parent.map(|it| self.path(it)).unwrap_or_default();
        match &slot.step {
            Step::Document => outer,
            Step::Key(key) if outer.is_empty() => key.to_string(),
            Step::Key(key) => format!("{outer}.{key}"),
            Step::Index(index) => format!("{outer}[{index}]"),
        }
    }

    pub(crate) fn report(&self, id: usize, impact: Impact, consequence: &str) {
        let key = (id, impact, consequence.to_owned());
        if self.error_bytes.get() >= ERROR_BYTES_MAX || !self.reported.borrow_mut().insert(key) {
            return;
        }
        let (path, mut limit) = (self.path(id), self.finding_limit.get());
        if limit.charge(path.len() + consequence.len()).is_err() {
            let text = format!(
                "the findings exceed their limit of {} MiB; import the files in parts",
                limit.mebibytes()
            );
            self.errors
                .borrow_mut()
                .push(Diagnostic::new("", "", &text));
            self.error_bytes.set(ERROR_BYTES_MAX);
        }
        self.finding_limit.set(limit);
        self.findings.borrow_mut().push(Finding {
            location: self.slots[id].location.clone(),
            path,
            impact,
            consequence: consequence.to_owned(),
        });
    }

    /// Records that the input itself is wrong.
    pub(crate) fn reject(&self, id: usize, problem: &str, remedy: &str) {
        let location = Some(self.slots[id].location.clone());
        let mut errors = self.errors.borrow_mut();
        let is_new = errors.last().is_none_or(|last| last.location != location);
        if is_new && self.error_bytes.get() < ERROR_BYTES_MAX {
            let error = Diagnostic {
                resource: String::new(),
                path: self.path(id),
                message: problem.to_owned(),
                remedy: remedy.to_owned(),
                location,
                is_unresolved: false,
            };
            self.error_bytes.set(self.error_bytes.get() + error.size());
            errors.push(error);
            if self.error_bytes.get() >= ERROR_BYTES_MAX {
                errors.push(Diagnostic::new("", "", LIST_IS_FULL));
            }
        }
    }

    /// All findings, including one for each field that no converter has read.
    pub(crate) fn finish(self) -> Result<Vec<Finding>, Vec<Diagnostic>> {
        for id in self.documents.iter().flat_map(|id| self.unread(*id)) {
            self.report(id, Impact::Routing, UNRECOGNISED);
        }
        match self.errors.into_inner() {
            errors if errors.is_empty() => Ok(self.findings.into_inner()),
            errors => Err(errors),
        }
    }

    /// The outermost values in `id` that no converter has accounted for.
    pub(crate) fn unread(&self, id: usize) -> Vec<usize> {
        let slot = &self.slots[id];
        match (slot.progress.get(), &slot.content) {
            (Progress::Done, _) | (_, Content::Null) => Vec::new(),
            // Unlike an empty map, an empty list is the same as an absent one.
            (_, Content::List(items)) if items.is_empty() => Vec::new(),
            (Progress::Entered, Content::List(parts) | Content::Map(parts)) => {
                parts.iter().flat_map(|part| self.unread(*part)).collect()
            }
            _ => vec![id],
        }
    }
}

fn location(file: &Arc<str>, position: Position) -> Location {
    Location {
        file: file.clone(),
        line: position.line,
        column: position.column,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_of_errors_says_so() {
        let source = Source::parse(&[("in", "[a, b, c, d]")]).unwrap();
        for id in 0..source.slots.len() {
            source.reject(id, &"x".repeat(ERROR_BYTES_MAX / 2), "");
        }
        let errors = source.finish().map(drop).unwrap_err();
        assert_eq!(errors.len(), 3);
        assert_eq!(errors[2].to_string(), LIST_IS_FULL);
    }
}
