//! The `doctor` view. Parameters: `fresh`, which skips cached results, and `can_stop`.

use serde::{Deserialize, Serialize};

use crate::problem::Problem;
use crate::view::common::Origin;

/// The results of all checks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Doctor {
    /// Where the view comes from.
    pub origin: Origin,
    /// The worst outcome of any finding.
    pub outcome: Outcome,
    /// At least one for each check.
    pub findings: Vec<Finding>,
    /// The problems that the findings show, worst first. 0.4 does not list them.
    pub problems: Vec<Problem>,
    /// With the parameter `can_stop`, whether that node can be stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub can_stop: Option<bool>,
}

/// The result of a check, for the mesh or for one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Finding {
    /// The name of the check, such as `quorum` or `ports`.
    pub check: String,
    /// Whether it passed.
    pub outcome: Outcome,
    /// The node that it concerns.
    pub node: Option<String>,
    /// What was found.
    pub message: String,
    /// What to do. If the check passed, this is only a recommendation.
    pub remedy: Option<String>,
    /// The code of its problem; `None` if it passed, or is advice on how the mesh is set up.
    pub code: Option<String>,
    /// The subject of its problem.
    pub subject: Option<String>,
}

/// The outcome of a check, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It passed.
    #[default]
    Ok,
    /// It needs attention soon.
    Warning,
    /// It needs attention now.
    Failure,
}
