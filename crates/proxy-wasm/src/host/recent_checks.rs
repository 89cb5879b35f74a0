//! The results of recent config checks.
//!
//! Starting a plugin can outlast the request that caused it, and other config changes wait meanwhile.
//! So a retry, or the write after a dry run, gets the earlier result.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use proxy_config::filter::wasm::WasmSettings;

use crate::error::LoadError;

const ENTRIES_MAX: usize = 64;
/// A result can depend on the time of day, or on the load of the machine.
const LIFETIME: Duration = Duration::from_secs(600);

/// What a check depends on.
#[derive(PartialEq)]
pub(super) struct Subject {
    pub(super) digest: [u8; 32],
    pub(super) settings: WasmSettings,
}

struct Entry {
    subject: Subject,
    result: Result<(), LoadError>,
    expires: Instant,
}

/// Oldest first.
pub(super) struct RecentChecks(VecDeque<Entry>);

impl RecentChecks {
    pub(super) const EMPTY: Self = Self(VecDeque::new());

    /// The recent result for `subject`, or else that of `check`.
    pub(super) fn get_or(
        &mut self,
        subject: Subject,
        now: Instant,
        check: impl FnOnce() -> Result<(), LoadError>,
    ) -> Result<(), LoadError> {
        self.0.retain(|entry| entry.expires > now);
        if let Some(entry) = self.0.iter().find(|entry| entry.subject == subject) {
            return entry.result.clone();
        }
        if self.0.len() == ENTRIES_MAX {
            self.0.pop_front();
        }
        let result = check();
        self.0.push_back(Entry {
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
        let (mut checks, start) = (RecentChecks::EMPTY, Instant::now());
        let mut check = |module, config: &str, now, error: &str| {
            let settings = WasmSettings {
                config: config.into(),
                ..WasmSettings::default()
            };
            let digest = [module; 32];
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
}
