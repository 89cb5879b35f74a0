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

/// Holds a failure back as a doubt until it has lasted.
#[derive(Debug, Default)]
pub(super) struct Persistence {
    since_ms: Option<u64>,
    pub(super) doubted_since_ms: Option<u64>,
}

impl Persistence {
    pub(super) fn filter(
        &mut self,
        finding: Option<Finding>,
        needed_ms: u64,
        now_ms: u64,
    ) -> Option<Finding> {
        let since_ms = self.since_ms.take().unwrap_or(now_ms);
        let doubted_since_ms = self.doubted_since_ms.take().unwrap_or(now_ms);
        let mut finding = finding?;
        self.doubted_since_ms = (finding.severity >= Severity::Doubt).then_some(doubted_since_ms);
        if finding.severity == Severity::Failure {
            self.since_ms = Some(since_ms);
            if now_ms.saturating_sub(since_ms) < needed_ms {
                finding.severity = Severity::Doubt;
            }
        }
        Some(finding)
    }
}
