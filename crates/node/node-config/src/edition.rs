//! The edition that a mesh started with, which applies unless its Defaults name another.
//!
//! It is recorded with the first config version, and is not itself config, so that no `apply` or
//! rollback takes it away. A mesh that was configured under 0.1 or 0.2 has no record.
//!
//! A node of 0.3 reads an edition that it does not know as v0.2. So each later one has a record of
//! its own, and agents and saved configs get a form that 0.3 reads as v0.3.

use model::Version;
use node_base::state::records::{self, Change};
use proxy_client::HttpsProxy;
use proxy_config::ConfigSet;
use proxy_config::compiled::Edition;
use store_mvcc::Image;

/// Only records below `rollout/` can be committed with a version, and survive a client's delete.
/// Each has the cluster version that it needs.
const RECORDS: [(Version, &str, Edition); 3] = [
    (
        Version { major: 0, minor: 3 },
        "rollout/first-edition",
        Edition::V0_3,
    ),
    (
        Version { major: 0, minor: 4 },
        "rollout/first-edition-0.4",
        Edition::V0_4,
    ),
    (
        Version { major: 0, minor: 5 },
        "rollout/first-edition-0.5",
        Edition::V0_5,
    ),
];

/// The edition that applies with `config`.
pub fn of(image: &Image, config: &ConfigSet) -> Edition {
    config.edition().unwrap_or_else(|| first(image))
}

/// The edition that applies unless the Defaults name one. A downgrade suspends the later ones.
pub fn first(image: &Image) -> Edition {
    let known = RECORDS
        .iter()
        .filter(|it| it.0 <= image.cluster_version().max(RECORDS[0].0));
    let recorded = known.filter_map(|it| records::get(image, it.1)?.decode());
    recorded.max().unwrap_or_default()
}

/// The edition of `config` once it has been committed after `image`.
pub(crate) fn of_next(image: &Image, config: &ConfigSet) -> Edition {
    let first = || due(image).map(|it| it.1).fold(first(image), Edition::max);
    config.edition().unwrap_or_else(first)
}

/// Adds the records to those of the version that follows `image`, if that is the first.
pub(crate) fn record_if_first(change: Change, image: &Image) -> Change {
    due(image).fold(change, |change, it| change.put(it.0, &it.1, None))
}

fn due(image: &Image) -> impl Iterator<Item = (&'static str, Edition)> + use<> {
    let (is_first, version) = (image.config_revision().0 == 0, image.cluster_version());
    let due = RECORDS.iter().filter(move |it| is_first && it.0 <= version);
    due.map(|it| (it.1, it.2))
}

/// Sets the defaults that belong to the whole process. A config's filters may call out as soon as
/// it is applied, so this comes first.
pub fn activate(edition: Edition) {
    HttpsProxy::allow_inherited(edition >= Edition::V0_3);
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Command, Proposal, SetVersionOp};

    use super::*;
    use crate::history::testing::{Recorder, key};

    #[test]
    fn a_mesh_that_had_a_config_before_its_upgrade_keeps_the_old_edition() {
        for (has_config, minor, expected) in [
            (false, 5, Edition::LATEST),
            (false, 4, Edition::V0_4),
            (true, 4, Edition::V0_2),
            (false, 3, Edition::V0_3),
            (false, 2, Edition::V0_2),
            (true, 3, Edition::V0_2),
        ] {
            let mut store = Recorder::default();
            if has_config {
                store.set(&[(key(0), "{}".into())].into());
            }
            let mut apply = |command| {
                store
                    .machine
                    .apply(&Proposal::internal(command))
                    .result
                    .unwrap();
                store.machine.image()
            };
            let (version, downgrade) = (Version { major: 0, minor }, false);
            let image = apply(Command::SetClusterVersion(SetVersionOp {
                version,
                downgrade,
            }));
            let image = apply(record_if_first(Change::new(), &image).into_command());
            assert_eq!(first(&image), expected);
            assert_eq!(
                records::get(&image, RECORDS[0].1)
                    .and_then(|it| it.decode::<Edition>())
                    .unwrap_or_default(),
                expected.min(Edition::V0_3)
            );
        }
    }
}
