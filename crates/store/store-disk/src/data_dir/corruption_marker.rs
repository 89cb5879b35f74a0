//! The marker file of a member whose applied state failed the corruption check.
//!
//! It is written durably before the repair starts, so that a restart does not serve the corrupt
//! state.

use std::fs;
use std::io;

use crate::data_dir::DataDir;
use crate::file::durable;

pub(crate) const CORRUPTION_MARKER_FILE: &str = "doubt";

/// Which data on this disk must not be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CorruptionMarker {
    /// The backend and possibly the snapshots: the state must come from another member.
    State,
    /// Only the backend: it must be rebuilt from the newest snapshot, which is good.
    Backend,
}

impl CorruptionMarker {
    /// Reads the marker, if there is one. Unrecognized contents count as [`Self::State`].
    ///
    /// # Errors
    /// An I/O error.
    pub fn load(data: &DataDir) -> io::Result<Option<Self>> {
        match fs::read(data.path().join(CORRUPTION_MARKER_FILE)) {
            Ok(text) if text.starts_with(b"rows") => Ok(Some(Self::Backend)),
            Ok(_) => Ok(Some(Self::State)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes the marker durably, replacing any existing one.
    ///
    /// # Errors
    /// An I/O error.
    pub fn save(self, data: &DataDir) -> io::Result<()> {
        // The first line is part of the on-disk format. The rest is for an operator.
        let text = match self {
            Self::State => {
                "state\nThe applied state of this node differed from the other members'. It gets \
                 theirs when it runs; nothing is to be done by hand.\n"
            }
            Self::Backend => "rows\nThe rows are made anew at the next start.\n",
        };
        atomic_file::replace(&data.path().join(CORRUPTION_MARKER_FILE), text.as_bytes())
    }

    /// Removes the marker durably.
    ///
    /// # Errors
    /// An I/O error.
    pub fn clear(data: &DataDir) -> io::Result<()> {
        durable::remove_file(&data.path().join(CORRUPTION_MARKER_FILE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marker_persists_until_cleared() {
        let temp = tempfile::tempdir().unwrap();
        let data = DataDir::open(temp.path()).unwrap();
        assert_eq!(CorruptionMarker::load(&data).unwrap(), None);
        for marker in [CorruptionMarker::State, CorruptionMarker::Backend] {
            marker.save(&data).unwrap();
            assert_eq!(CorruptionMarker::load(&data).unwrap(), Some(marker));
        }
        fs::write(temp.path().join(CORRUPTION_MARKER_FILE), "?").unwrap();
        assert_eq!(
            CorruptionMarker::load(&data).unwrap(),
            Some(CorruptionMarker::State)
        );
        CorruptionMarker::clear(&data).unwrap();
        assert_eq!(CorruptionMarker::load(&data).unwrap(), None);
    }
}
