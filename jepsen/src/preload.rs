//! Compiles the C libraries that replace calls of a process, through `LD_PRELOAD`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

/// Compiles `code` into `dir`, and returns the library's path.
pub(crate) fn build(dir: &Path, name: &str, code: &str) -> anyhow::Result<PathBuf> {
    let [source, library] = ["c", "so"].map(|extension| dir.join(name).with_extension(extension));
    std::fs::write(&source, code)?;
    let mut command = Command::new("cc");
    command.args(["-O2", "-shared", "-fPIC", "-pthread", "-o"]);
    let made = command.arg(&library).arg(&source).output();
    let made = made.context("cannot run cc; install a C compiler")?;
    let stderr = String::from_utf8_lossy(&made.stderr);
    anyhow::ensure!(made.status.success(), "cc failed: {stderr}");
    Ok(library)
}
