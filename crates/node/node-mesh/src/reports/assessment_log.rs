//! The impact of the changes that this server received recently. It has clients' paths, so it
//! stays in memory.

use std::sync::Arc;

use mesh_report::report::Assessment;
use parking_lot::{Mutex, MutexGuard};

/// Kept of committed changes, and again of the others, so that dry runs displace no roll-out.
const ASSESSMENTS_MAX: usize = 10;
const AGE_MS_MAX: u64 = 24 * 3600 * 1000;

/// Oldest first. Clones share it.
#[derive(Clone, Default)]
pub struct AssessmentLog(Arc<Mutex<Vec<Assessment>>>);

impl AssessmentLog {
    pub fn record(&self, new: Assessment) {
        let mut log = self.at(new.time_ms);
        let is_alike = |it: &&Assessment| it.version.is_some() == new.version.is_some();
        if log.iter().filter(is_alike).count() >= ASSESSMENTS_MAX
            && let Some(oldest) = log.iter().position(|it| is_alike(&it))
        {
            log.remove(oldest);
        }
        log.push(new);
    }

    /// The assessments that have not expired at `now_ms`.
    pub(super) fn at(&self, now_ms: u64) -> MutexGuard<'_, Vec<Assessment>> {
        let mut log = self.0.lock();
        log.retain(|it| now_ms.saturating_sub(it.time_ms) < AGE_MS_MAX);
        log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dry_runs_displace_only_each_other_and_everything_expires() {
        let log = AssessmentLog::default();
        for time_ms in 0..100 {
            log.record(Assessment {
                time_ms,
                version: (time_ms == 0).then_some(7),
                ..Assessment::default()
            });
        }
        let times = Vec::from_iter(log.at(100).iter().map(|it| it.time_ms));
        assert_eq!(times, Vec::from_iter([0].into_iter().chain(90..100)));
        assert!(log.at(100 + AGE_MS_MAX).is_empty());
    }
}
