//! Subset load balancing: dividing a cluster's endpoints by label.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::policy::balance::Balance;
use crate::validation::Validator;
use crate::value::labels::Labels;

/// The maximum number of entries in `keys`.
const KEYS_MAX: usize = 8;
/// The maximum number of subsets in a cluster.
const SUBSETS_MAX: usize = 1024;
/// The maximum with consistent hashing, where each subset needs its own table.
const HASHED_SUBSETS_MAX: usize = 64;

/// Divides a cluster's endpoints by label, for routes that select a `subset`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SubsetsSpec {
    /// The sets of label names that routes can select by, such as `[[version], [stage, version]]`;
    /// at most 8. Each combination of values that the endpoints have forms a subset.
    pub keys: Vec<Vec<String>>,
    /// What happens to requests whose subset has no endpoints.
    ///
    /// Default: `none`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<FallbackPolicy>,
    /// For `fallback: default`: the labels of the fallback endpoints.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub default: BTreeMap<String, String>,
}

/// What happens to requests whose subset has no endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FallbackPolicy {
    /// Respond with 503.
    None,
    /// Use any endpoint.
    Any,
    /// Use the endpoints with the labels in `default`.
    Default,
}

impl SubsetsSpec {
    /// `endpoints` holds the labels of the cluster's static endpoints.
    pub(crate) fn validate(
        &self,
        endpoints: &[&BTreeMap<String, String>],
        balance: Balance,
        at: Validator<'_>,
    ) {
        let Self {
            keys,
            fallback,
            default,
        } = self;
        let at_keys = at.field("keys");
        at_keys.reject_if(
            keys.is_empty() || keys.len() > KEYS_MAX,
            format_args!("out of range; set 1 to {KEYS_MAX} lists of labels, such as [[version]]"),
        );
        let mut seen = BTreeSet::new();
        let mut count = 0;
        for (index, names) in keys.iter().enumerate() {
            let distinct: BTreeSet<&String> = names.iter().collect();
            at_keys.item(index).reject_if(
                names.is_empty()
                    || names.iter().any(String::is_empty)
                    || distinct.len() < names.len(),
                "not a list of distinct label names; set at least one, such as [version]",
            );
            let combinations = endpoints.iter().filter_map(|labels| {
                let values = distinct.iter().map(|name| labels.get(*name));
                values.collect::<Option<Vec<_>>>()
            });
            count += combinations.collect::<BTreeSet<_>>().len();
            at_keys.item(index).reject_if(
                !seen.insert(distinct),
                "these labels are given twice; keep one of them",
            );
        }
        let max = if balance.is_hashing() {
            HASHED_SUBSETS_MAX
        } else {
            SUBSETS_MAX
        };
        at_keys.reject_if(
            count > max,
            format_args!(
                "the endpoints have {count} combinations of these labels, and `{}` supports {max}; \
                 use fewer or different labels",
                balance.as_str()
            ),
        );
        at.field("default").reject_if(
            (*fallback == Some(FallbackPolicy::Default)) == default.is_empty(),
            "`fallback: default` and the labels in `default` require each other; set both or \
             neither",
        );
        at.field("default").label_names(default);
    }

    /// Whether routes can select by exactly the names in `labels`.
    pub(crate) fn has_key(&self, labels: &BTreeMap<String, String>) -> bool {
        let wanted: BTreeSet<&String> = labels.keys().collect();
        self.keys
            .iter()
            .any(|names| names.iter().collect::<BTreeSet<_>>() == wanted)
    }

    pub(crate) fn compile(&self) -> Subsets {
        let Self {
            keys,
            fallback,
            default,
        } = self;
        let sorted = |names: &Vec<String>| {
            let mut names: Vec<_> = names.iter().map(|name| name.as_str().into()).collect();
            names.sort_unstable();
            names.into_boxed_slice()
        };
        Subsets {
            keys: keys.iter().map(sorted).collect(),
            fallback: match fallback {
                None | Some(FallbackPolicy::None) => SubsetFallback::None,
                Some(FallbackPolicy::Any) => SubsetFallback::Any,
                Some(FallbackPolicy::Default) => SubsetFallback::Default(default.into()),
            },
        }
    }
}

/// How a cluster's endpoints are divided into subsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subsets {
    /// Sorted lists of label names. Each combination of values that the endpoints have forms a
    /// subset.
    pub keys: Box<[Box<[Arc<str>]>]>,
    /// The fallback for an empty subset.
    pub fallback: SubsetFallback,
}

/// What happens to requests whose subset has no endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubsetFallback {
    /// No endpoint is used.
    None,
    /// Any endpoint is used.
    Any,
    /// The endpoints with these labels are used.
    Default(Labels),
}
