//! Opens a secret URL in the user's browser.

use std::io::{self, Write};
use std::process::Stdio;

use tempfile::NamedTempFile;

const DEFAULT_OPENER: &str = if cfg!(target_os = "macos") {
    "open"
} else {
    "xdg-open"
};

/// Starts `$BROWSER` or the desktop's browser. Every local user can read a command's arguments, so
/// the browser gets a private file that redirects to `url`. Dropping the result deletes the file.
pub(super) fn open(url: &str) -> io::Result<NamedTempFile> {
    let mut page = tempfile::Builder::new()
        .prefix("skein-ui-")
        .suffix(".html")
        .tempfile()?;
    let redirect = format!(r#"<meta http-equiv="refresh" content="0; url={url}">"#);
    write!(
        page,
        r#"<!doctype html>{redirect}<a href="{url}">Skein</a>"#
    )?;
    let browser = std::env::var_os("BROWSER").filter(|browser| !browser.is_empty());
    tokio::process::Command::new(browser.unwrap_or_else(|| DEFAULT_OPENER.into()))
        .arg(page.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // Ctrl-C is for this command, not for the browser.
        .process_group(0)
        .spawn()?;
    Ok(page)
}
