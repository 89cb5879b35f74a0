//! The header mutations that apply to a request and its response.

use std::fmt;

use proxy_config::{HeaderChange, HeaderChanges};
use serde::{Deserialize, Serialize};

/// Header mutations, in the order in which they are applied.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExplainedHeaders {
    /// Request mutations, each with the level that configures it.
    pub request: Vec<String>,
    /// Response mutations, each with the level that configures it.
    pub response: Vec<String>,
}

impl ExplainedHeaders {
    pub(crate) fn new(levels: &[(&str, &HeaderChanges)]) -> Self {
        let mut all = Self::default();
        for (level, changes) in levels {
            let lines = |changes: &[HeaderChange], condition: &str| {
                Vec::from_iter(
                    changes
                        .iter()
                        .map(|it| format!("{it}{condition} ({level})")),
                )
            };
            all.request.extend(lines(&changes.request, ""));
            all.response.extend(lines(&changes.response, ""));
            all.response
                .extend(lines(&changes.response_on_success, " on success"));
        }
        all
    }
}

impl fmt::Display for ExplainedHeaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (side, changes) in [("request", &self.request), ("response", &self.response)] {
            for change in changes {
                writeln!(f, "{side} header: {change}")?;
            }
        }
        Ok(())
    }
}
