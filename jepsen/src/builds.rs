//! The binaries under test: one, or two of consecutive minor versions.
//!
//! Builds the default binary, and identifies each binary by version and hash.

use std::fmt::{Display, Formatter};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::Context;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::console::print_line;

/// Number of hash digits shown in the summary.
const HASH_DIGITS: usize = 12;

/// The default binary under test.
pub(crate) const RELEASE: &str = "target/release/skein";

/// Under `cargo run`, which builds only the harness, also builds the default binary.
pub(crate) fn refresh(program: &Path, with_bugs: bool) -> anyhow::Result<()> {
    let Some(cargo) = std::env::var_os("CARGO").filter(|_| program == RELEASE) else {
        return Ok(());
    };
    let mut build = Command::new(cargo);
    build.args([
        "build",
        "--release",
        "--package",
        "skein",
        "--target-dir=target",
    ]);
    build.args(with_bugs.then_some("--features=planted-bugs"));
    let built = build.status().context("cannot run cargo")?;
    anyhow::ensure!(
        built.success(),
        "failed to build {RELEASE}; fix the build, or pass --program"
    );
    Ok(())
}

/// The binaries that nodes can run.
#[derive(Debug, Default)]
pub(crate) struct Builds {
    pub(crate) program: Build,
    /// Its minor version, such as 0.1.
    pub(crate) version: String,
    /// A build of the next minor version.
    pub(crate) next: Option<Build>,
}

/// One binary.
#[derive(Debug, Default)]
pub(crate) struct Build {
    pub(crate) path: PathBuf,
    /// The first line of its `--version` output.
    version_line: String,
    /// Computed on first use, because it takes seconds for a debug build.
    sha256: OnceLock<String>,
}

impl Builds {
    /// # Errors
    /// If a binary cannot be run, or `next` is not the next minor version.
    pub(crate) fn new(program: &Path, next: Option<&Path>) -> anyhow::Result<Self> {
        let (program, (major, minor)) = Build::new(program)?;
        let next = next.map(Build::new).transpose()?;
        if let Some((next, found)) = &next {
            anyhow::ensure!(
                *found == (major, minor + 1),
                "{} is version {}.{}, but the next minor version after {major}.{minor} is \
                 required; tests/compat/next-version builds it",
                next.path.display(),
                found.0,
                found.1
            );
        }
        if let Some(source) = newer_source(&program.path) {
            let (program, source) = (program.path.display(), source.display());
            print_line(&format!(
                "warning: {program} is older than {source}; rebuild it to test the current code"
            ));
        }
        Ok(Self {
            program,
            version: format!("{major}.{minor}"),
            next: next.map(|(next, _)| next),
        })
    }

    /// The binary for a node on the current or the next version.
    pub(crate) fn path_for(&self, is_newer: bool) -> &Path {
        let next = self.next.as_ref().filter(|_| is_newer);
        &next.unwrap_or(&self.program).path
    }
}

impl Display for Builds {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.program)?;
        self.next
            .iter()
            .try_for_each(|next| write!(f, ", and {next}"))
    }
}

impl Build {
    /// Inspects a binary, and also returns its major and minor version.
    fn new(path: &Path) -> anyhow::Result<(Self, (u64, u64))> {
        let shown = path.display();
        let output = Command::new(path).arg("--version").output();
        let output = output.with_context(|| {
            format!(
                "cannot run {shown}; build it (cargo build --release -p skein) or pass \
                 --program"
            )
        })?;
        let output = String::from_utf8_lossy(&output.stdout);
        let version_line = output.lines().next().unwrap_or_default().trim().to_owned();
        let version = parse(&version_line);
        let version = version.with_context(|| {
            format!("{shown} is not a build of skein: --version printed {version_line:?}")
        })?;
        let sha256 = OnceLock::new();
        let path = path.to_owned();
        Ok((
            Self {
                path,
                version_line,
                sha256,
            },
            version,
        ))
    }

    fn sha256(&self) -> &str {
        self.sha256.get_or_init(|| match std::fs::read(&self.path) {
            Ok(bytes) => data_encoding::HEXLOWER.encode(&Sha256::digest(bytes)),
            Err(error) => format!("unknown: {error}"),
        })
    }

    /// The entry for `result.json`.
    pub(crate) fn to_json(&self) -> Value {
        json!({ "version": self.version_line, "sha256": self.sha256() })
    }
}

impl Display for Build {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} (sha256 {:.HASH_DIGITS$}…)",
            self.version_line,
            self.sha256()
        )
    }
}

/// A source file that changed after the binary was built, according to the dependency file that
/// Cargo writes beside it. `None` if there is no such file.
fn newer_source(program: &Path) -> Option<PathBuf> {
    let built = program.metadata().ok()?.modified().ok()?;
    let list = std::fs::read_to_string(program.with_extension("d")).ok()?;
    let (_, sources) = list.split_once(": ")?;
    let mut sources = sources.split_whitespace().map(PathBuf::from);
    let changed = |source: &PathBuf| source.metadata().and_then(|it| it.modified());
    sources.find(|source| changed(source).is_ok_and(|changed| changed > built))
}

fn parse(version_line: &str) -> Option<(u64, u64)> {
    let mut numbers = version_line.strip_prefix("skein ")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn versions_are_parsed_and_other_programs_rejected() {
        assert_eq!(parse("skein 0.12.3"), Some((0, 12)));
        for other in ["", "skein", "skein x.1", "etcd Version: 3.4.23"] {
            assert_eq!(parse(other), None, "{other}");
        }
        let error = Builds::new(Path::new("/bin/true"), None).unwrap_err();
        assert!(
            error.to_string().contains("not a build of skein"),
            "{error}"
        );
    }

    #[test]
    fn builds_are_identified_in_text_and_json() {
        let build = |version_line: &str| Build {
            path: PathBuf::new(),
            version_line: version_line.to_owned(),
            sha256: "0123456789abcdef".to_owned().into(),
        };
        let builds = Builds {
            program: build("skein 0.1.0"),
            version: "0.1".to_owned(),
            next: Some(build("skein 0.2.0")),
        };
        assert_eq!(
            builds.to_string(),
            "skein 0.1.0 (sha256 0123456789ab…), and skein 0.2.0 (sha256 0123456789ab…)"
        );
        let json = builds.program.to_json();
        assert_eq!(json["sha256"], "0123456789abcdef");
    }

    #[test]
    fn a_binary_older_than_its_sources_is_detected() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let at = |name: &str| dir.path().join(name);
        let made = |name: &str, seconds: u64| {
            let file = std::fs::File::create(at(name)).expect("a file");
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            file.set_modified(time).expect("the file is writable");
        };
        made("skein", 20);
        made("old.rs", 10);
        assert_eq!(newer_source(&at("skein")), None, "there is no list");
        let list = ["skein: ", "old.rs ", "gone.rs ", "new.rs"]
            .map(at)
            .map(|it| it.display().to_string());
        std::fs::write(at("skein.d"), list.concat()).expect("a list");
        made("new.rs", 15);
        assert_eq!(newer_source(&at("skein")), None);
        made("new.rs", 30);
        assert_eq!(newer_source(&at("skein")), Some(at("new.rs")));
    }
}
