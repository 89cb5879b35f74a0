//! The command's working directory, whose path may lead to another release at each start.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use service_settings::machine::Release;

/// In each field, `None` stands for the directory of this process.
pub(super) struct Releases {
    /// With its links unresolved.
    path: Option<PathBuf>,
    running: Option<PathBuf>,
    previous: Option<PathBuf>,
}

impl Releases {
    /// `flag` is `--working-dir`. Without it, a shell's `PWD` has the path that the user wrote.
    pub(super) fn new(flag: Option<&Path>) -> io::Result<Self> {
        let shell = std::env::var_os("PWD")
            .map(PathBuf::from)
            .filter(|it| it.is_absolute() && is_own(it));
        let path = flag.map(Path::to_owned).or(shell);
        let running = resolve(path.as_deref())?;
        Ok(Self {
            path,
            previous: running.clone(),
            running,
        })
    }

    pub(super) fn running(&self) -> Option<PathBuf> {
        self.running.clone()
    }

    pub(super) fn describe(&self) -> Option<String> {
        let path = self.running().or_else(|| std::env::current_dir().ok())?;
        Some(path.display().to_string())
    }

    /// Makes the running release the one to fall back to.
    pub(super) fn confirm(&mut self) {
        self.previous.clone_from(&self.running);
    }

    pub(super) fn select(&mut self, release: Release) -> io::Result<()> {
        self.find(release).map(|it| self.running = it)
    }

    /// A previous release that has been deleted gives way to the current one.
    pub(super) fn find(&self, release: Release) -> io::Result<Option<PathBuf>> {
        match release {
            Release::Previous if !self.is_previous_deleted() => Ok(self.previous.clone()),
            _ => resolve(self.path.as_deref()),
        }
    }

    pub(super) fn is_previous_deleted(&self) -> bool {
        (self.previous.as_ref()).map_or_else(|| std::env::current_dir().is_err(), |it| !it.is_dir())
    }
}

fn resolve(path: Option<&Path>) -> io::Result<Option<PathBuf>> {
    let Some(path) = path.filter(|it| !is_own(it)) else {
        return Ok(None);
    };
    let failed =
        |error| io::Error::other(format!("the working directory {}: {error}", path.display()));
    path.canonicalize().map(Some).map_err(failed)
}

fn is_own(path: &Path) -> bool {
    let both = path.metadata().ok().zip(Path::new(".").metadata().ok());
    both.is_some_and(|(a, b)| (a.dev(), a.ino()) == (b.dev(), b.ino()))
}
