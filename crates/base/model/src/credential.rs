//! How the files and texts that hold Skein's credentials start, so that the proxy can avoid serving
//! them.

/// The start of a token.
pub const TOKEN_PREFIX: &str = "skein1_";
/// The start of the private half of a recovery key.
pub const RECOVERY_KEY_PREFIX: &str = "skein_recovery1_";
/// The start of a file with data keys.
pub const DATA_KEYS_PREFIX: &str = "# Skein's data keys.";
/// What a snapshot has at [`SNAPSHOT_MAGIC_AT`].
pub const SNAPSHOT_MAGIC: [u8; 4] = *b"SKar";
/// The length of the header of a snapshot's first block.
pub const SNAPSHOT_MAGIC_AT: usize = 16;
