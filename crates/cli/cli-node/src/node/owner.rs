//! Keeps root from leaving files in another user's data directory that its owner cannot read.

use std::ffi::CString;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use cli_base::error::CommandError;
use cli_base::output::Output;
use nix::unistd::{self, Gid, Uid, User};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use super::standalone;

/// The user of the packaged service.
const SERVICE_USER: &str = "skein";
/// For ports 80 and 443. The owner chooses what is served, so root's files stay unreadable.
const SITE_CAPABILITIES: CapabilitySet = CapabilitySet::NET_BIND_SERVICE;
/// Entries of root that do not hinder the owner.
const SHARED_ENTRIES: [&str; 3] = ["lost+found", "config-pin", "config-retry"];

/// Switches from root to the owner of `data_dir` and of all that is in it, if the directory is that
/// of the packaged service or of `skein serve`.
pub(crate) fn act_as_owner(data_dir: &Path) -> Result<(), CommandError> {
    let Some(dir) = data_dir.metadata().ok().filter(is_foreign_to_root) else {
        return Ok(());
    };
    let entries = data_dir.read_dir().into_iter().flatten().flatten();
    let mut entries =
        entries.filter(|entry| !SHARED_ENTRIES.iter().any(|it| entry.file_name() == *it));
    if !entries.all(|entry| entry.metadata().is_ok_and(|it| it.uid() == dir.uid())) {
        return Ok(());
    }
    let service = User::from_name(SERVICE_USER).ok().flatten();
    if service.is_some_and(|it| it.uid.as_raw() == dir.uid()) {
        switch(data_dir, &dir, CapabilitySet::empty())
    } else if data_dir.join(standalone::FILE).exists() {
        switch(data_dir, &dir, SITE_CAPABILITIES)
    } else {
        Ok(())
    }
}

/// Like [`act_as_owner`]. In addition, a new `data_dir` in a directory of the user who ran sudo will
/// belong to that user.
pub(super) fn act_as_site_owner(
    data_dir: &Path,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    act_as_owner(data_dir)?;
    let path = std::path::absolute(data_dir).unwrap_or_default();
    let nearest = path.ancestors().find_map(|it| it.metadata().ok());
    let Some(dir) = nearest.filter(is_foreign_to_root) else {
        return Ok(());
    };
    let owner = dir.uid().to_string();
    if data_dir.join(standalone::FILE).exists() {
        output.note(&format!(
            "warning: {0} has files that its owner cannot read; stop the site, and run `sudo chown \
             -R {owner} {0}`",
            data_dir.display()
        ));
    } else if std::env::var("SUDO_UID") == Ok(owner) {
        switch(data_dir, &dir, SITE_CAPABILITIES)?;
    }
    Ok(())
}

fn is_foreign_to_root(dir: &Metadata) -> bool {
    dir.uid() != 0 && unistd::geteuid().is_root()
}

/// Becomes the owner of `dir`. Only this thread, and those that it starts, have `kept` afterwards.
fn switch(data_dir: &Path, dir: &Metadata, kept: CapabilitySet) -> Result<(), CommandError> {
    let uid = Uid::from_raw(dir.uid());
    let attempt = || -> io::Result<()> {
        let kept = kept & thread::capabilities(None)?.permitted;
        thread::set_keep_capabilities(true)?;
        let user = User::from_uid(uid).ok().flatten();
        let gid = user
            .as_ref()
            .map_or_else(|| Gid::from_raw(dir.gid()), |it| it.gid);
        match user {
            Some(user) => unistd::initgroups(&CString::new(user.name)?, gid)?,
            None => unistd::setgroups(&[])?,
        }
        unistd::setgid(gid)?;
        unistd::setuid(uid)?;
        let sets = CapabilitySets {
            effective: kept,
            permitted: kept,
            inheritable: kept,
        };
        thread::set_capabilities(None, sets)?;
        // A node that loses a worker executes itself again.
        for capability in kept {
            thread::configure_capability_in_ambient_set(capability, true)?;
        }
        Ok(())
    };
    attempt().map_err(|error| {
        CommandError::failed(format!(
            "failed to act as user {uid}, the owner of {}: {error}; run the command as that user",
            data_dir.display()
        ))
    })?;
    // A change of user clears the parent's death signal.
    cli_base::parent::exit_with_parent();
    Ok(())
}
