//! Obtains the data keys of a snapshot, and explains what is needed when they are missing.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use cli_base::error::{CommandError, ErrorKind};
use mesh_identity::RecoveryKey;
use node_trust::secrets::data_keys::DataKeyFile;
use node_trust::secrets::envelope::KeyEnvelope;
use store_raft::ArchiveInfo;

/// Far more than a key, but not a whole snapshot that was named by mistake.
const KEY_FILE_BYTES_MAX: u64 = 4096;

/// Reads `--data-key-file`.
pub(super) fn read_data_keys(file: &Path) -> Result<DataKeyFile, CommandError> {
    DataKeyFile::read(file)
        .map_err(|error| CommandError::failed(format!("--data-key-file: {error}")))
}

/// Reads `--recovery-key-file`; `-` is standard input.
pub(super) fn read_recovery_key(file: &Path) -> Result<RecoveryKey, CommandError> {
    let failed = |error: &dyn Display| {
        CommandError::failed(format!("--recovery-key-file: {}: {error}", file.display()))
    };
    let source: Box<dyn Read> = match file.as_os_str() == "-" {
        true => Box::new(io::stdin()),
        false => Box::new(File::open(file).map_err(|error| failed(&error))?),
    };
    let mut bytes = Vec::new();
    let read = source.take(KEY_FILE_BYTES_MAX).read_to_end(&mut bytes);
    read.map_err(|error| failed(&error))?;
    let key = String::from_utf8_lossy(&bytes).parse::<RecoveryKey>();
    key.map_err(|error| failed(&error))
}

/// The data keys in the envelope of the snapshot `file`, if it has one.
pub(super) fn open_envelope(
    file: &Path,
    info: &ArchiveInfo,
    key: &RecoveryKey,
) -> Result<Option<DataKeyFile>, CommandError> {
    let keys = KeyEnvelope::of(info).map(|envelope| envelope.open(key));
    keys.transpose().map_err(|error| refused(file, error))
}

/// Where to get the data keys that a snapshot still needs.
pub(super) fn advice(info: &ArchiveInfo, has_recovery_key: bool) -> String {
    match KeyEnvelope::of(info) {
        Some(envelope) if !has_recovery_key => format!(
            "pass the recovery key {} as --recovery-key-file",
            envelope.recovery_key
        ),
        _ if info.attachment.is_some() => {
            "the snapshot was saved with --with-keys; restore it with its passphrase alone".into()
        }
        Some(_) => {
            "the server that took the snapshot lacked a data key; use another server's snapshot"
                .into()
        }
        None => {
            "the snapshot was saved without a recovery key and without --with-keys, so it needs \
                 --data-key-file with a server's `data-keys` file from the time when it was taken"
                .into()
        }
    }
}

/// The error for a snapshot that cannot be used.
pub(super) fn refused(file: &Path, reason: impl Display) -> CommandError {
    CommandError::new(ErrorKind::Refused, format!("{}: {reason}", file.display()))
}
