//! Endpoint labels, for subset load balancing.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// Labels sorted by name: those of an endpoint, or those that select a subset. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Labels(Arc<[(Arc<str>, Arc<str>)]>);

impl Labels {
    /// Collects labels. The last value of a repeated name wins.
    pub fn new<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let pairs = pairs.into_iter();
        let sorted: BTreeMap<&str, &str> = pairs.collect();
        let pairs = sorted.into_iter();
        Self(
            pairs
                .map(|(label, value)| (label.into(), value.into()))
                .collect(),
        )
    }

    /// The value of a label.
    pub fn value(&self, label: &str) -> Option<&Arc<str>> {
        let at = self.0.binary_search_by(|(known, _)| (**known).cmp(label));
        at.ok().map(|at| &self.0[at].1)
    }

    /// The names of the labels, ascending.
    pub fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.0.iter().map(|(label, _)| label)
    }

    /// Whether `other` has all of these.
    pub fn is_subset_of(&self, other: &Self) -> bool {
        let mut pairs = self.0.iter();
        pairs.all(|(label, value)| other.value(label) == Some(value))
    }

    /// The labels with these names; `None` if one is missing.
    pub fn select(&self, names: &[Arc<str>]) -> Option<Self> {
        let pair = |name: &Arc<str>| Some((name.clone(), self.value(name)?.clone()));
        let pairs: Option<Arc<[_]>> = names.iter().map(pair).collect();
        pairs.map(Self)
    }

    /// Whether there are no labels.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (label, value)) in self.0.iter().enumerate() {
            let comma = if index > 0 { ", " } else { "" };
            write!(f, "{comma}{label}={value}")?;
        }
        Ok(())
    }
}

impl From<&BTreeMap<String, String>> for Labels {
    fn from(labels: &BTreeMap<String, String>) -> Self {
        Self::new(labels.iter().map(|(name, value)| (&**name, &**value)))
    }
}
