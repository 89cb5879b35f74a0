//! The validator that collects the errors of one resource, and the checks that many fields share.
//!
//! Validation has three layers:
//!
//! 1. A single value is checked when it is parsed into its type (`value`).
//! 2. The fields of one resource are checked together by the `validate` method of each spec, in
//!    `policy`, `matching` and `kind`, with the [`Validator`] defined here.
//! 3. Resources are checked against each other in `pipeline::link::validate`.
//!
//! Every message has the form `problem; remedy`.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::fmt::Display;
use std::hash::Hash;
use std::ops::RangeInclusive;

use proxy_syntax::decode::FieldError;
use proxy_syntax::expansion::{ERROR_BYTES_MAX, LIST_IS_FULL};
use proxy_syntax::tree::Position;

use crate::value::status::STATUSES;
use crate::value::units::{Size, Time};

/// The result of validating one resource.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// Errors that make the resource invalid.
    pub(crate) errors: Vec<FieldError>,
    /// Fields that have no effect, but that version 0.1 accepted. They are rejected in new writes
    /// only, because stored resources must keep loading after an upgrade.
    pub(crate) ignored: Vec<FieldError>,
    /// Fields that are valid, but probably mistakes.
    pub(crate) warnings: Vec<FieldError>,
    /// The size of all three lists.
    bytes: usize,
}

impl Report {
    /// Runs `validate` at the root of a resource.
    pub(crate) fn collect(validate: impl FnOnce(Validator<'_>)) -> Self {
        let report = RefCell::default();
        validate(Validator {
            report: &report,
            parent: None,
            field: "",
            index: None,
        });
        report.into_inner()
    }
}

/// Records errors at one field of a resource. The path is only formatted if there is an error.
#[derive(Clone, Copy)]
pub(crate) struct Validator<'a> {
    report: &'a RefCell<Report>,
    parent: Option<&'a Self>,
    field: &'a str,
    index: Option<usize>,
}

impl Validator<'_> {
    /// The validator for a field of this value.
    pub(crate) fn field<'a>(&'a self, field: &'a str) -> Validator<'a> {
        Validator {
            report: self.report,
            parent: Some(self),
            field,
            index: None,
        }
    }

    /// The validator for an item of this list.
    pub(crate) fn item(self, index: usize) -> Self {
        let index = Some(index);
        Self { index, ..self }
    }

    pub(crate) fn reject(self, message: impl Display) {
        self.record(|report| &mut report.errors, message);
    }

    pub(crate) fn reject_if(self, is_invalid: bool, message: impl Display) {
        if is_invalid {
            self.reject(message);
        }
    }

    /// Like `reject_if`, for new writes only. See [`Report::ignored`].
    pub(crate) fn reject_new_if(self, is_invalid: bool, message: impl Display) {
        if is_invalid {
            self.record(|report| &mut report.ignored, message);
        }
    }

    pub(crate) fn warn_if(self, is_suspect: bool, message: impl Display) {
        if is_suspect {
            self.record(|report| &mut report.warnings, message);
        }
    }

    pub(crate) fn nonzero_time(self, time: Option<Time>) {
        let is_zero = time.is_some_and(|time| time.0.is_zero());
        self.reject_if(is_zero, "duration is zero; set more than 0s");
    }

    /// Rejects an interval below `millis` milliseconds.
    pub(crate) fn min_interval(self, time: Option<Time>, millis: u128) {
        self.reject_if(
            time.is_some_and(|time| time.0.as_millis() < millis),
            format_args!("interval is too short; set at least {millis}ms"),
        );
    }

    pub(crate) fn nonzero(self, number: Option<u32>) {
        self.reject_if(number == Some(0), "value is 0; set at least 1");
    }

    pub(crate) fn in_range<T>(self, value: Option<T>, range: RangeInclusive<T>)
    where
        T: PartialOrd + Display,
    {
        self.reject_if(
            value.is_some_and(|value| !range.contains(&value)),
            format_args!("out of range; set {} to {}", range.start(), range.end()),
        );
    }

    pub(crate) fn percent(self, percent: Option<u8>) {
        self.in_range(percent, 0..=100);
    }

    /// Checks the size limit of a request or response head.
    pub(crate) fn head_size(self, size: Option<Size>) {
        self.in_range(size, Size(1 << 10)..=Size(1 << 20));
    }

    pub(crate) fn response_status(self, status: Option<u16>) {
        self.reject_if(
            status.is_some_and(|status| !STATUSES.contains(&status)),
            "invalid response status; set 200 to 599",
        );
    }

    /// Rejects a list with more than `max` entries.
    pub(crate) fn max_entries(self, count: usize, max: usize, remedy: &str) {
        self.reject_if(
            count > max,
            format_args!("more than {max} entries; {remedy}"),
        );
    }

    /// Rejects each item of a list that equals an earlier one.
    pub(crate) fn unique<T: Hash + Eq + Display>(self, items: impl IntoIterator<Item = T>) {
        let mut seen = HashSet::new();
        for (index, item) in items.into_iter().enumerate() {
            if let Some(item) = seen.replace(item) {
                self.item(index).reject_duplicate(item);
            }
        }
    }

    pub(crate) fn reject_duplicate(self, item: impl Display) {
        self.reject(format_args!("`{item}` is given twice; keep one of them"));
    }

    /// Rejects more than one of `fields`, each a name and whether it is set.
    pub(crate) fn at_most_one(self, fields: &[(&str, bool)]) {
        let set = fields.iter().filter(|(_, is_set)| *is_set);
        if set.clone().count() > 1 {
            let names: Vec<_> = set.map(|(name, _)| format!("`{name}`")).collect();
            let names = names.join(" and ");
            self.reject(format_args!("{names} are mutually exclusive; set only one"));
        }
    }

    pub(crate) fn label_names(self, labels: &BTreeMap<String, String>) {
        let has_empty = labels.keys().any(String::is_empty);
        self.reject_if(
            has_empty,
            "a label name is empty; use a name such as version",
        );
    }

    /// A full report still takes the first entry of each list, which decides the verdict.
    fn record(self, list: fn(&mut Report) -> &mut Vec<FieldError>, message: impl Display) {
        let report = &mut *self.report.borrow_mut();
        let is_full = report.bytes >= ERROR_BYTES_MAX;
        let text = match list(report).last().filter(|_| is_full) {
            None => message.to_string(),
            Some(last) if last.text == LIST_IS_FULL => return,
            Some(_) => LIST_IS_FULL.to_owned(),
        };
        let error = FieldError {
            path: self.path(),
            text,
            position: Position::default(),
        };
        report.bytes += error.size();
        list(report).push(error);
    }

    fn path(self) -> String {
        let mut path = self.parent.map(|parent| parent.path()).unwrap_or_default();
        if !path.is_empty() {
            path.push('.');
        }
        path.push_str(self.field);
        if let Some(index) = self.index {
            path.push_str(&format!("[{index}]"));
        }
        path
    }
}

/// Whether exactly one of several alternatives is set.
pub(crate) fn exactly_one(alternatives: &[bool]) -> bool {
    alternatives.iter().filter(|is_set| **is_set).count() == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_report_says_so_and_still_rejects() {
        let report = Report::collect(|at| {
            (0..100).for_each(|_| at.warn_if(true, "x".repeat(ERROR_BYTES_MAX / 2)));
            (0..100).for_each(|_| at.reject("wrong"));
        });
        assert_eq!(report.warnings.len(), 3);
        assert_eq!(report.warnings[2].text, LIST_IS_FULL);
        let errors = Vec::from_iter(report.errors.iter().map(|it| &it.text));
        assert_eq!(errors, ["wrong", LIST_IS_FULL]);
    }
}
