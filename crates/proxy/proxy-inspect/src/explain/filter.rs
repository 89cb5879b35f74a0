//! The filter section of an explanation.

use std::fmt;
use std::sync::Arc;

use proxy_config::filter::{FilterConfig, RouteFilters};
use serde::{Deserialize, Serialize};

/// A filter on the path of a request or connection. What it would decide is not evaluated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedFilter {
    /// The filter's name.
    pub name: String,
    /// Its type, such as `jwt`.
    #[serde(rename = "type")]
    pub type_name: String,
    /// Where it is defined: `listener`, `virtual host` or `route`.
    pub level: String,
    /// A summary of its settings.
    pub settings: String,
    /// The route lists it in `skip_filters`.
    pub skipped: bool,
}

impl ExplainedFilter {
    /// The filters of a listener and a route, in the order in which they run.
    pub(super) fn all(listener: &[Arc<FilterConfig>], route: &RouteFilters) -> Vec<Self> {
        let mut all = Vec::new();
        for (level, filters, is_inherited) in [
            ("listener", listener, true),
            ("virtual host", &route.host, true),
            ("route", &route.own, false),
        ] {
            all.extend(filters.iter().map(|filter| Self {
                name: filter.id.name.to_string(),
                type_name: filter.kind.type_name().to_owned(),
                level: level.to_owned(),
                settings: filter.kind.to_string(),
                skipped: is_inherited && route.skips(filter),
            }));
        }
        all
    }
}

impl fmt::Display for ExplainedFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "filter {} (", self.name)?;
        if self.name != self.type_name {
            write!(f, "{}, ", self.type_name)?;
        }
        match self.skipped {
            true => writeln!(f, "{}): skipped by this route", self.level),
            false => writeln!(f, "{}): {}", self.level, self.settings),
        }
    }
}
