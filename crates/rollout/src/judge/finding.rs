//! A sign that a stage is unhealthy.

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// Extends the stage, which passes when its time is up.
    Hint,
    /// The stage cannot be judged. When its time is up, the policy decides.
    Blocked,
    /// Extends the stage, which fails when its time is up.
    Doubt,
    /// Reverts the change.
    Failure,
}

#[derive(Debug)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    pub(super) reason: String,
}

impl Finding {
    pub(super) fn new(severity: Severity, reason: String) -> Self {
        Self { severity, reason }
    }

    /// The first of the most severe findings.
    pub(super) fn worst(findings: impl IntoIterator<Item = Self>) -> Option<Self> {
        let findings = findings.into_iter();
        findings.min_by_key(|finding| std::cmp::Reverse(finding.severity))
    }
}
