//! Applies cluster version changes.
//!
//! This only checks that the transition is valid. The proposer checks that the members support it.

use crate::command::SetVersionOp;
use crate::error::CommandError;
use crate::image::{AgreedVersion, Image};

impl Image {
    /// Applies `op`. Repeating a change does nothing.
    ///
    /// # Errors
    /// The change cannot follow the current version, because another change was applied first.
    pub(crate) fn set_version(&mut self, op: SetVersionOp) -> Result<(), CommandError> {
        let now = self.cluster_version();
        let downgrading = self.meta.version.is_some_and(|agreed| agreed.downgrade);
        let allowed = match (downgrading, op.downgrade) {
            (false, false) => op.version >= now,
            (false, true) => now.previous() == Some(op.version),
            (true, _) => op.version == now,
        };
        if !allowed {
            return Err(CommandError::VersionConflict { now });
        }
        self.meta.version = Some(AgreedVersion {
            version: op.version,
            downgrade: op.downgrade,
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use model::Version;

    use super::*;
    use crate::{Command, Machine, Proposal};

    fn version(minor: u16) -> Version {
        Version { major: 0, minor }
    }

    fn step(machine: &mut Machine, minor: u16, downgrade: bool) -> bool {
        let op = SetVersionOp {
            version: version(minor),
            downgrade,
        };
        let before = machine.image();
        let outcome = machine.apply(&Proposal::new(Command::SetClusterVersion(op)));
        assert_eq!(outcome.revision, before.revision(), "no key changed");
        if outcome.result.is_err() {
            assert_eq!(machine.image(), before);
        }
        outcome.result.is_ok()
    }

    #[test]
    fn the_version_can_be_raised_but_not_lowered() {
        let mut machine = Machine::new();
        assert_eq!(machine.image().meta().version, None);
        assert_eq!(machine.image().cluster_version(), Version::FIRST);
        assert!(step(&mut machine, 1, false));
        assert!(step(&mut machine, 3, false));
        assert!(step(&mut machine, 3, false), "a repeated step");
        assert!(!step(&mut machine, 2, false));
        assert_eq!(machine.image().cluster_version(), version(3));
    }

    #[test]
    fn a_downgrade_is_one_minor_version_and_pins_it() {
        let mut machine = Machine::new();
        assert!(step(&mut machine, 3, false));
        assert!(!step(&mut machine, 1, true), "two at once");
        assert!(step(&mut machine, 2, true));
        assert!(step(&mut machine, 2, true), "a repeated step");
        assert!(
            !step(&mut machine, 3, false),
            "an upgrade proposed before the downgrade"
        );
        assert!(!step(&mut machine, 1, true), "one downgrade at a time");
        assert!(step(&mut machine, 2, false), "the downgrade ends");
        assert!(step(&mut machine, 3, false));
    }

    #[test]
    fn the_version_survives_a_rebuild() {
        let mut machine = Machine::new();
        assert!(step(&mut machine, 2, false));
        assert!(step(&mut machine, 1, true));
        let image = machine.image();
        let rebuilt =
            Image::from_key_values(image.meta(), image.key_values().cloned(), []).unwrap();
        assert_eq!(rebuilt, image);
    }
}
