//! Skein's version and the compatibility rule between versions.
//!
//! A version can run together with the previous minor version. Patch releases never change a
//! format, so the patch level is ignored.

use std::fmt;
use std::str::FromStr;

/// `MAJOR.MINOR`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// Increases when the previous version's data can no longer be read.
    pub major: u16,
    /// Increases with each release that writes something the previous one cannot read.
    pub minor: u16,
}

/// An invalid version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid version `{0}`: expected 1.2 or 1.2.3")]
pub struct ParseVersionError(String);

impl Version {
    /// The first release. Data that carries no version belongs to it.
    pub const FIRST: Self = Self { major: 0, minor: 1 };
    /// The oldest cluster version at which clients can write. Every feature up to this version can
    /// therefore be proposed without a check.
    pub const FLOOR: Self = Self { major: 0, minor: 6 };
    /// The version of this build.
    pub const CURRENT: Self = Self {
        major: number(env!("CARGO_PKG_VERSION_MAJOR")),
        minor: number(env!("CARGO_PKG_VERSION_MINOR")),
    };

    /// The minor version before this one, if there is one.
    pub fn previous(self) -> Option<Self> {
        let minor = self.minor.checked_sub(1)?;
        Some(Self { minor, ..self }).filter(|before| *before >= Self::FIRST)
    }

    /// Whether a node of this version can run beside nodes of the cluster version `cluster`: it must
    /// understand everything that they write, and be at most one minor version ahead.
    pub fn is_compatible_with(self, cluster: Self) -> bool {
        self == cluster || self.previous() == Some(cluster)
    }
}

const fn number(text: &str) -> u16 {
    match u16::from_str_radix(text, 10) {
        Ok(number) => number,
        Err(_) => panic!("cargo guarantees a numeric version"),
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

impl FromStr for Version {
    type Err = ParseVersionError;

    /// Parses `1.2`, ignoring anything after a second dot (`1.2.3-rc.1`).
    fn from_str(text: &str) -> Result<Self, ParseVersionError> {
        let error = || ParseVersionError(text.to_owned());
        let mut parts = text.splitn(3, '.');
        let mut next = || {
            let part = parts.next().ok_or_else(error)?;
            let digits = !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
            part.parse().ok().filter(|_| digits).ok_or_else(error)
        };
        Ok(Self {
            major: next()?,
            minor: next()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> Version {
        text.parse().unwrap()
    }

    #[test]
    fn parses_with_or_without_a_patch_level() {
        assert_eq!(version("0.1"), Version::FIRST);
        assert_eq!(version("0.1.7-rc.1+x"), Version::FIRST);
        assert_eq!(version("12.34").to_string(), "12.34");
        for bad in [
            "", "1", "1.", ".1", "1.x", "+1.2", "1.-2", "70000.1", "v1.2",
        ] {
            assert!(bad.parse::<Version>().is_err(), "{bad}");
        }
    }

    #[test]
    fn only_adjacent_minor_versions_are_compatible() {
        assert!(version("0.2").is_compatible_with(version("0.1")));
        assert!(version("0.2").is_compatible_with(version("0.2")));
        assert!(
            !version("0.2").is_compatible_with(version("0.3")),
            "it cannot read what the cluster writes"
        );
        assert!(
            !version("0.3").is_compatible_with(version("0.1")),
            "it skips a version"
        );
        assert!(!version("1.0").is_compatible_with(version("0.9")));
        assert_eq!(version("1.0").previous(), None);
        assert_eq!(Version::FIRST.previous(), None);
    }

    #[test]
    fn the_current_version_is_the_package_version() {
        assert_eq!(version(env!("CARGO_PKG_VERSION")), Version::CURRENT);
        assert!(Version::FIRST <= Version::CURRENT);
    }

    #[test]
    fn the_floor_allows_a_rolling_upgrade_from_the_previous_version() {
        assert!(Some(Version::FLOOR) <= Version::CURRENT.previous());
    }
}
