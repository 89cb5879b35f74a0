//! The file in which members remember each other's progress, to notice a reverted data directory.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use super::{DataDir, SaveError, load};
use crate::codec::{self, Format};

pub(super) const SIGHTINGS_FILE: &str = "sightings";
const FORMAT: Format = Format {
    magic: *b"SKsi",
    version: 1,
};

/// How far a member has come. Neither number ever falls on an intact disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Sighting {
    /// Identifies one start of its store; 0 for none.
    pub start: u64,
    /// The last committed entry on its disk.
    pub index: u64,
}

/// What a member remembers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Sightings {
    /// Its own latest start.
    pub start: u64,
    /// It was found to be reverted, and has not caught up.
    pub is_reverted: bool,
    /// The latest two starts of each other member, newest first, by node id.
    pub peers: BTreeMap<u64, [Sighting; 2]>,
}

impl DataDir {
    /// The saved sightings, or `None` if the file is unreadable.
    pub fn sightings(&self) -> Option<Sightings> {
        load(self.path(), SIGHTINGS_FILE, FORMAT)
            .ok()
            .map(Option::unwrap_or_default)
    }

    /// Saves the sightings durably.
    ///
    /// # Errors
    /// [`SaveError::Io`].
    pub fn save_sightings(&self, sightings: &Sightings) -> Result<(), SaveError> {
        self.save(SIGHTINGS_FILE, &codec::encode(FORMAT, sightings))
    }
}
