//! A temporary file that the user changes in an editor.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use cli_base::client::options::variable;
use cli_base::error::CommandError;
use cli_base::prompt;

/// The file outlives the process unless it is discarded, so that no failure or signal loses edits.
pub(crate) struct Draft {
    directory: PathBuf,
    original: String,
}

impl Draft {
    /// Writes `text` to a file that only this user can reach.
    pub(crate) fn create(text: String) -> Result<Self, CommandError> {
        let failed = |error: io::Error| {
            CommandError::failed(format!(
                "failed to write a temporary file: {error}; set TMPDIR"
            ))
        };
        let directory = tempfile::Builder::new()
            .prefix("skein-edit-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir();
        let draft = Self {
            directory: directory.map_err(failed)?.keep(),
            original: text,
        };
        fs::write(draft.path(), &draft.original).map_err(failed)?;
        Ok(draft)
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.directory.join("config.yaml")
    }

    /// Runs the user's editor on the file, and waits for it to exit.
    pub(crate) async fn edit(&self) -> Result<(), CommandError> {
        // The variable may hold arguments, as in `code --wait`, so a shell interprets it.
        let mut script = editor()?;
        let name = script.to_string_lossy().into_owned();
        script.push(r#" "$1""#);
        let mut shell = tokio::process::Command::new("/bin/sh");
        shell.arg("-c").arg(script).arg("sh").arg(self.path());
        let problem = match shell.status().await {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        Err(CommandError::failed(format!(
            "the editor `{name}` failed ({problem}); nothing was changed"
        )))
    }

    /// Whether the file holds anything but the original text or mere comments.
    pub(crate) fn has_edits(&self) -> bool {
        let is_blank = |line: &str| matches!(line.trim(), "" | "---") || line.starts_with('#');
        match fs::read_to_string(self.path()) {
            Ok(text) => text != self.original && !text.lines().all(is_blank),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Deletes the file, and any backup that the editor left beside it.
    pub(crate) fn discard(self) {
        let _ = fs::remove_dir_all(self.directory);
    }
}

fn editor() -> Result<OsString, CommandError> {
    match variable("VISUAL").or_else(|| variable("EDITOR")) {
        Some(editor) => Ok(editor),
        None if prompt::is_interactive() => Ok("vi".into()),
        None => Err(CommandError::usage(
            "there is no terminal for an editor; set EDITOR, or use `skein apply`",
        )),
    }
}
