//! The mark of a node whose applied state was found to be wrong.
//!
//! Owns one small file that is written durably before anything else is done about it, so that a
//! restart does not forget. Never judges: whoever writes it has found out.

use std::fs;
use std::io;

use crate::data_dir::DataDir;
use crate::file::durable;

/// The file's name.
pub(crate) const CORRUPTION_MARKER_FILE: &str = "doubt";

/// What on this disk must not be gone on from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CorruptionMarker {
    /// The applied rows, and perhaps the snapshots: the state has to come from another member.
    State,
    /// The applied rows alone: there is a good snapshot, and the rows are to be made anew from it.
    Backend,
}

impl CorruptionMarker {
    /// What the mark says, if there is one. One that cannot be read says the worst.
    ///
    /// # Errors
    /// What the system reports.
    pub fn load(data: &DataDir) -> io::Result<Option<Self>> {
        match fs::read(data.path().join(CORRUPTION_MARKER_FILE)) {
            Ok(text) if text.starts_with(b"rows") => Ok(Some(Self::Backend)),
            Ok(_) => Ok(Some(Self::State)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes the mark, durably, in place of one that is there.
    ///
    /// # Errors
    /// What the system reports.
    pub fn save(self, data: &DataDir) -> io::Result<()> {
        let text = match self {
            Self::State => {
                "state\nThe applied state of this node differed from the other members'. It gets \
                 theirs when it runs; nothing is to be done by hand.\n"
            }
            Self::Backend => "rows\nThe rows are made anew at the next start.\n",
        };
        durable::replace_file(&data.path().join(CORRUPTION_MARKER_FILE), text.as_bytes())
    }

    /// Takes the mark away, durably.
    ///
    /// # Errors
    /// What the system reports.
    pub fn clear(data: &DataDir) -> io::Result<()> {
        durable::remove_file(&data.path().join(CORRUPTION_MARKER_FILE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_stays_until_it_is_taken_away() {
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
