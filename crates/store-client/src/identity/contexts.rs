//! The logins stored on this machine, below `$XDG_CONFIG_HOME/skein`.
//!
//! `contexts/NAME/` is a credentials directory, and `current-context` names the one to use.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use mesh_identity::CredentialsDir;

use super::error::IdentityError;

const NAME_BYTES_MAX: usize = 64;

/// The name of a context, which is safe as a file name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct ContextName(String);

impl Default for ContextName {
    fn default() -> Self {
        Self("default".to_owned())
    }
}

impl FromStr for ContextName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_valid = text.len() <= NAME_BYTES_MAX
            && text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(is_allowed);
        is_valid.then(|| Self(text.to_owned())).ok_or_else(|| {
            format!(
                "expected up to {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`, starting with \
                 a letter or digit"
            )
        })
    }
}

impl fmt::Display for ContextName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The context that `SKEIN_CONTEXT` names.
pub fn context_from_environment() -> Result<Option<ContextName>, IdentityError> {
    let name = std::env::var_os("SKEIN_CONTEXT").filter(|name| !name.is_empty());
    let name = name.map(|name| name.to_string_lossy().parse()).transpose();
    name.map_err(IdentityError::BadVariable)
}

/// The user's contexts.
#[derive(Debug)]
pub struct Contexts {
    root: PathBuf,
}

impl Contexts {
    /// Finds the config directory, which need not exist.
    pub fn locate() -> Result<Self, IdentityError> {
        // The XDG specification says to ignore relative paths.
        let path = |name| {
            std::env::var_os(name)
                .map(PathBuf::from)
                .filter(|it| it.is_absolute())
        };
        let config = path("XDG_CONFIG_HOME").or_else(|| Some(path("HOME")?.join(".config")));
        let root = config.ok_or(IdentityError::NoHome)?.join("skein");
        Ok(Self { root })
    }

    /// The credentials directory of `name`, which need not exist.
    pub fn dir(&self, name: &ContextName) -> CredentialsDir {
        CredentialsDir::new(self.root.join("contexts").join(&name.0))
    }

    /// The credentials directory of an existing context.
    pub fn existing(&self, name: &ContextName) -> Result<CredentialsDir, IdentityError> {
        let dir = self.dir(name);
        if dir.is_set_up() {
            return Ok(dir);
        }
        Err(IdentityError::NoContext(name.to_string()))
    }

    /// The names of all contexts, sorted.
    pub fn names(&self) -> Result<Vec<ContextName>, IdentityError> {
        let path = self.root.join("contexts");
        let entries = match fs::read_dir(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|error| file_error("read", &path, &error))?,
        };
        let mut names: Vec<ContextName> = entries
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
            .filter(|name| self.dir(name).is_set_up())
            .collect();
        names.sort();
        Ok(names)
    }

    /// The context that commands use by default.
    pub fn current(&self) -> Option<ContextName> {
        let text = fs::read_to_string(self.current_file()).ok()?;
        let name = text.trim().parse().ok()?;
        self.dir(&name).is_set_up().then_some(name)
    }

    /// The context that `SKEIN_CONTEXT` names, or else the current one.
    pub fn selected(&self) -> Result<Option<ContextName>, IdentityError> {
        Ok(context_from_environment()?.or_else(|| self.current()))
    }

    /// Makes `name` the current context.
    pub fn set_current(&self, name: &ContextName) -> Result<(), IdentityError> {
        let path = self.current_file();
        let replace = || {
            let _lock = atomic_file::lock_dir(&self.root)?;
            atomic_file::replace(&path, format!("{name}\n").as_bytes())
        };
        replace().map_err(|error| file_error("write", &path, &error))
    }

    /// Deletes a context with its key. No other context becomes current, because it may belong to
    /// another mesh.
    pub fn remove(&self, name: &ContextName) -> Result<(), IdentityError> {
        if self.current().as_ref() == Some(name) {
            let path = self.current_file();
            fs::remove_file(&path).map_err(|error| file_error("delete", &path, &error))?;
        }
        Ok(self.dir(name).remove()?)
    }

    fn current_file(&self) -> PathBuf {
        self.root.join("current-context")
    }
}

fn file_error(action: &str, path: &Path, error: &io::Error) -> IdentityError {
    IdentityError::Failed(format!("failed to {action} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_name_stays_inside_its_directory() {
        for good in ["default", "eu-west.1", "A_b"] {
            assert_eq!(good.parse::<ContextName>().unwrap().to_string(), good);
        }
        for bad in [
            "",
            ".",
            "..",
            "../a",
            "a/b",
            "/a",
            "-a",
            "a b",
            "ä",
            &"a".repeat(65),
        ] {
            assert!(bad.parse::<ContextName>().is_err(), "{bad}");
        }
    }
}
