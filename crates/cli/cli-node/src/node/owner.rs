//! Keeps root from leaving files in the packaged service's data directory that it cannot read.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use cli_base::error::CommandError;
use nix::unistd::{self, User};

/// The user of the packaged service.
const SERVICE_USER: &str = "skein";

/// Switches from root to the service's user, if `data_dir` and all that is in it belong to that user.
pub(crate) fn act_as_owner(data_dir: &Path) -> Result<(), CommandError> {
    let owner = data_dir.metadata().map_or(0, |it| it.uid());
    if owner == 0 || !unistd::geteuid().is_root() {
        return Ok(());
    }
    let user = User::from_name(SERVICE_USER).ok().flatten();
    let entries = data_dir.read_dir().into_iter().flatten().flatten();
    let mut entries = entries.filter(|entry| entry.file_name() != "lost+found");
    let is_all_owned = entries.all(|entry| entry.metadata().is_ok_and(|it| it.uid() == owner));
    let Some(user) = user.filter(|user| user.uid.as_raw() == owner && is_all_owned) else {
        return Ok(());
    };
    let switched = unistd::initgroups(c"skein", user.gid)
        .and_then(|()| unistd::setgid(user.gid))
        .and_then(|()| unistd::setuid(user.uid));
    switched.map_err(|error| {
        CommandError::failed(format!(
            "failed to act as {SERVICE_USER}, the owner of {}: {error}; run the command as that user",
            data_dir.display()
        ))
    })
}
