//! The results of recent config checks.
//!
//! Starting a plugin can outlast the request that caused it. So a retry, the write after a dry run,
//! and the check inside the admission queue get the earlier result.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proxy_config::filter::wasm::WasmSettings;

use crate::error::LoadError;

const ENTRIES_MAX: usize = 1024;
/// A result can depend on the time of day, or on the load of the machine.
const LIFETIME: Duration = Duration::from_secs(600);

/// What a check depends on.
#[derive(PartialEq)]
pub(super) struct Subject {
    pub(super) digest: [u8; 32],
    /// `None` for the check of the module alone.
    pub(super) settings: Option<WasmSettings>,
}

struct Entry {
    subject: Subject,
    result: Result<(), LoadError>,
    expires: Instant,
}

#[derive(Default)]
pub(super) struct RecentChecks {
    /// Oldest first.
    entries: Mutex<VecDeque<Entry>>,
    /// Checks run one at a time, so a retry waits for its result. A known result never waits.
    running: Mutex<()>,
}

impl RecentChecks {
    fn get(&self, subject: &Subject, now: Instant) -> Option<Result<(), LoadError>> {
        let mut entries = self.entries.lock();
        entries.retain(|entry| entry.expires > now);
        let entry = entries.iter().find(|entry| entry.subject == *subject)?;
        Some(entry.result.clone())
    }

    /// The recent result for `subject`, or else that of `check`.
    pub(super) fn get_or(
        &self,
        subject: Subject,
        now: Instant,
        check: impl FnOnce() -> Result<(), LoadError>,
    ) -> Result<(), LoadError> {
        if let Some(result) = self.get(&subject, now) {
            return result;
        }
        let _running = self.running.lock();
        if let Some(result) = self.get(&subject, now) {
            return result;
        }
        let result = check();
        let mut entries = self.entries.lock();
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        entries.push_back(Entry {
            subject,
            result: result.clone(),
            expires: now + LIFETIME,
        });
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_is_reused_for_the_same_module_and_settings_until_it_expires() {
        let (checks, start) = (RecentChecks::default(), Instant::now());
        let check = |module, config: &str, now, error: &str| {
            let settings = WasmSettings {
                config: config.into(),
                ..WasmSettings::default()
            };
            let (digest, settings) = ([module; 32], Some(settings));
            let result = checks.get_or(Subject { digest, settings }, now, || {
                Err(LoadError::new(error))
            });
            result.unwrap_err().to_string()
        };
        assert_eq!(check(1, "a", start, "first"), "first");
        assert_eq!(check(1, "a", start, "again"), "first");
        assert_eq!(check(2, "a", start, "module"), "module");
        assert_eq!(check(1, "b", start, "config"), "config");
        assert_eq!(check(1, "a", start + LIFETIME, "later"), "later");
    }

    #[test]
    fn a_known_result_does_not_wait_for_a_running_check() {
        let (checks, now) = (RecentChecks::default(), Instant::now());
        let subject = |module| Subject {
            digest: [module; 32],
            settings: None,
        };
        let known = || checks.get_or(subject(1), now, || Ok(()));
        known().unwrap();
        checks.get_or(subject(2), now, known).unwrap();
    }
}
