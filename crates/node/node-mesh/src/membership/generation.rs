//! The gossip generation: the incarnation number by which peers distinguish newer state from older.
//!
//! It is persisted so that it increases with every start, even if the clock was set back.

use std::path::Path;
use std::time::SystemTime;

const FILE: &str = "generation";
/// Gossip increments the generation whenever it restarts within a process; this leaves a gap for
/// that.
const MARGIN: u64 = 1_000_000;

/// Persists and returns the generation for a start at `started`: microseconds since the Unix epoch,
/// or a value above the stored one if that is larger. Blocks.
pub fn next(data_dir: &Path, started: SystemTime) -> u64 {
    let since = started.duration_since(SystemTime::UNIX_EPOCH);
    let by_clock = u64::try_from(since.unwrap_or_default().as_micros()).unwrap_or(u64::MAX);
    let path = data_dir.join(FILE);
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let stored: u64 = text.trim().parse().unwrap_or(0);
    let generation = by_clock.max(stored.saturating_add(MARGIN));
    if let Err(error) = atomic_file::replace(&path, format!("{generation}\n").as_bytes()) {
        tracing::warn!(%error, "failed to save the gossip generation");
    }
    generation
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn increases_when_the_clock_is_set_back() {
        let dir = tempfile::tempdir().unwrap();
        let now = SystemTime::now();
        let first = next(dir.path(), now);
        let second = next(dir.path(), now - Duration::from_secs(3_600));
        assert!(second > first);
        std::fs::write(dir.path().join(FILE), "garbage").unwrap();
        assert_eq!(next(dir.path(), now), first);
    }
}
