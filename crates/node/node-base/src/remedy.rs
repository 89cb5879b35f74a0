//! Commands that errors and warnings ask the operator to paste into a shell.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use model::shell;

/// The command that makes way for a new data directory. It keeps the old one, which may be the only
/// copy of a mesh. A mount point cannot be moved, so its content goes into a hidden folder. Blocks.
pub fn move_aside_command(data_dir: &Path) -> String {
    let from = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    // Without a final slash.
    let from = PathBuf::from_iter(from.components());
    let device = |path: &Path| path.metadata().map(|it| it.dev()).ok();
    let is_mount_point = device(&from) != from.parent().and_then(device) && from.exists();
    let mut to = if is_mount_point {
        from.join(".old")
    } else {
        from.clone()
    };
    // `mv` would put the directory inside an existing one.
    while to == from || to.symlink_metadata().is_ok() {
        to.as_mut_os_string().push(".old");
    }
    let (from, to) = (shell::path(&from), shell::path(&to));
    if is_mount_point {
        format!("mkdir {to} && mv {from}/* {to}")
    } else {
        format!("mv {from} {to}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_moved_aside_again_and_again_without_losing_one() {
        let parent = tempfile::tempdir().unwrap();
        let data_dir = parent.path().join("it's $mine/");
        for count in 1..=3 {
            std::fs::create_dir(&data_dir).unwrap();
            let mut shell = std::process::Command::new("sh");
            let moved = shell.arg("-c").arg(move_aside_command(&data_dir)).status();
            assert!(moved.unwrap().success());
            assert_eq!(parent.path().read_dir().unwrap().count(), count);
        }
    }
}
