//! The state of the [config migration](proxy_config::migration) in the store.
//!
//! A mesh's first edition is a record, not config, so that no `apply` or rollback takes it away.
//! The migration's version raises it to the current one. The history keeps its bytes, so a second
//! record holds what the earlier versions meant. A third marks the version since which a Service
//! without `nodes` keeps its Secrets and keys from agents.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use mesh_identity::Role;
use model::{ConfigRevision, Version};
use node_base::state::records::{self, Change};
use node_trust::identity::stored;
use proxy_config::migration::{
    CURRENT, Edition, OLDEST, edition_in, keep_services_on_agents, migrate, migrate_for_commit,
};
use proxy_config::{ConfigSet, ResourceId, newer_than, parse_value};
use serde::{Deserialize, Serialize};
use store_mvcc::Image;

use crate::history::{self, Delivery, Difference, NotKept};

/// Only records below `rollout/` can be committed with a version, and survive a client's delete.
/// Without this one, a server of 0.6 would take a new mesh for one of the oldest edition.
const FIRST_EDITION: &str = "rollout/first-edition-0.5";
/// What 0.3 and 0.4 recorded.
const OLDER_FIRST_EDITIONS: [&str; 2] = ["rollout/first-edition", "rollout/first-edition-0.4"];
const MIGRATION: &str = "rollout/migration";
/// The key of the record that ends [`agents_get_all_secrets`].
pub const CONFINEMENT: &str = "rollout/confinement";

/// A migration that has raised the first edition.
#[derive(Serialize, Deserialize)]
struct Migrated {
    version: ConfigRevision,
    /// The first edition until then.
    first_edition: Edition,
    /// The edition that applied until then.
    edition: Edition,
}

#[derive(Serialize, Deserialize)]
struct Confined {
    /// The first version in which an agent needs a Service's `nodes`.
    version: ConfigRevision,
    /// Whether the Services of earlier versions need `nodes: all` to mean what they did.
    had_agents: bool,
}

/// The edition of the stored config, unless its Defaults name one.
pub fn first_edition(image: &Image) -> Edition {
    if image.config_revision().0 == 0 {
        return CURRENT;
    }
    let keys = OLDER_FIRST_EDITIONS.into_iter().chain([FIRST_EDITION]);
    let recorded = keys.filter_map(|key| records::get(image, key)?.decode());
    recorded.max().unwrap_or(OLDEST)
}

/// The first edition that is safe for an agent of 0.6. If it cannot read the migrated Defaults, it
/// keeps their previous version, and needs its previous edition to keep its ports and files closed.
pub fn first_edition_for_0_6(image: &Image) -> Edition {
    let key = ResourceId::defaults().key();
    let is_unreadable = || {
        let stored = image.get(key.as_bytes());
        stored.is_some_and(|kv| !newer_than(Version::FLOOR, &key, kv.value()).is_empty())
    };
    match migrated(image) {
        Some(migrated) if is_unreadable() => migrated.edition,
        _ => first_edition(image),
    }
}

/// Whether the leader has yet to commit the migration.
pub fn is_pending(image: &Image) -> bool {
    has_older_edition(image) || agents_get_all_secrets(image)
}

/// Whether agents still get the Secrets and keys of Services without `nodes`, as they did up to 0.6.
pub fn agents_get_all_secrets(image: &Image) -> bool {
    agents_get_all_secrets_in(image, image.config_revision())
}

/// The same for a version that may be older than `image`.
pub fn agents_get_all_secrets_in(image: &Image, version: ConfigRevision) -> bool {
    match records::get(image, CONFINEMENT).and_then(|it| it.decode::<Confined>()) {
        Some(confined) => confined.had_agents && version < confined.version,
        None => image.config_revision().0 > 0,
    }
}

pub(crate) fn has_older_edition(image: &Image) -> bool {
    first_edition(image).min(edition(image)) < CURRENT
}

/// The config of an earlier version, under today's defaults.
pub fn config_at(image: &Image, version: ConfigRevision) -> Result<ConfigSet, NotKept> {
    let stored = parse(&history::config_at(image, version)?);
    Ok(migrate(&stored, first_edition_at(image, version)))
}

/// What a rollback to `target` changes. After the migration, that version is migrated too. Before
/// it, the version's own edition is restored, as a leader of 0.6 would.
pub fn rollback_to(image: &Image, target: ConfigRevision) -> Result<Vec<Difference>, NotKept> {
    let differences = history::diff(image, image.config_revision(), target)?;
    let (first, key) = (
        first_edition_at(image, target),
        ResourceId::defaults().key(),
    );
    let named = match differences.iter().find(|change| change.key == key) {
        Some(defaults) => defaults.after.as_deref().and_then(edition_of_value),
        None => stored_edition(image),
    };
    // During a downgrade, `nodes: all` would be refused.
    let had_agents = agents_get_all_secrets_in(image, target)
        && !agents_get_all_secrets(image)
        && image.cluster_version() >= Version::CURRENT;
    if has_older_edition(image) || (named.unwrap_or(first) >= CURRENT && !had_agents) {
        return Ok(differences);
    }
    let stored = parse(&history::config_at(image, target)?);
    let restored = differences.into_iter();
    let restored = restored.map(|change| (change.key, change.after));
    let values = restored.chain(rewritten(&stored, first, had_agents));
    Ok(differences_from_current(image, values.collect()))
}

/// The first edition once a change with this delivery has been committed after `image`.
pub(crate) fn first_edition_after(image: &Image, delivery: Delivery) -> Edition {
    match delivery {
        Delivery::Migration => CURRENT,
        _ => first_edition(image),
    }
}

/// Makes `machine`, which has no config yet, that of a new mesh, as admission would.
#[cfg(test)]
pub(crate) fn record_new_mesh(machine: &mut store_mvcc::Machine) {
    let change = record(Change::new(), &machine.image(), Delivery::default());
    let proposal = store_mvcc::Proposal::internal(change.into_command());
    machine.apply(&proposal).result.unwrap();
}

/// Adds the records that are committed with the version that follows `image`.
pub(crate) fn record(mut change: Change, image: &Image, delivery: Delivery) -> Change {
    let (first_edition, revision) = (first_edition(image), image.config_revision().0);
    if revision == 0 || (delivery == Delivery::Migration && agents_get_all_secrets(image)) {
        change = confine(change, image, ConfigRevision(revision + 1));
    }
    if revision == 0 {
        return change.put(FIRST_EDITION, &CURRENT, None);
    }
    if first_edition == first_edition_after(image, delivery) {
        return change;
    }
    let migrated = Migrated {
        version: ConfigRevision(revision + 1),
        first_edition,
        edition: edition(image),
    };
    let change = change.put(FIRST_EDITION, &CURRENT, None);
    change.put(MIGRATION, &migrated, None)
}

/// Adds the record that confines Services from `version` on.
pub(crate) fn confine(change: Change, image: &Image, version: ConfigRevision) -> Change {
    let confined = Confined {
        version,
        had_agents: image.config_revision().0 > 0 && has_agents(image),
    };
    change.put(CONFINEMENT, &confined, None)
}

/// The edition whose defaults the stored config has.
pub(crate) fn edition(image: &Image) -> Edition {
    stored_edition(image).unwrap_or_else(|| first_edition(image))
}

/// What the migration's version changes.
pub(crate) fn changes(image: &Image) -> Result<Vec<Difference>, NotKept> {
    let stored = parse(&history::config_at(image, image.config_revision())?);
    let keeps_agents = agents_get_all_secrets(image) && has_agents(image);
    let values = rewritten(&stored, first_edition(image), keeps_agents).collect();
    Ok(differences_from_current(image, values))
}

fn has_agents(image: &Image) -> bool {
    let identities = stored::identities(image);
    identities.iter().any(|it| it.role == Role::Agent)
}

fn migrated(image: &Image) -> Option<Migrated> {
    records::get(image, MIGRATION)?.decode()
}

fn first_edition_at(image: &Image, version: ConfigRevision) -> Edition {
    match migrated(image) {
        Some(migrated) if version < migrated.version => migrated.first_edition,
        _ => first_edition(image),
    }
}

fn stored_edition(image: &Image) -> Option<Edition> {
    edition_of_value(image.get(ResourceId::defaults().key().as_bytes())?.value())
}

fn edition_of_value(defaults: &[u8]) -> Option<Edition> {
    edition_in(&parse_value(&ResourceId::defaults().key(), defaults).ok()?)
}

fn parse(values: &BTreeMap<Bytes, Bytes>) -> ConfigSet {
    ConfigSet::from_pairs(values.iter().map(|(key, value)| (key, value, 0)))
}

/// The keys that the migration of `stored` writes, with their values.
fn rewritten(
    stored: &ConfigSet,
    first: Edition,
    has_agents: bool,
) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
    let mut migrated = migrate_for_commit(stored, first);
    if has_agents {
        migrated = keep_services_on_agents(&migrated);
    }
    let changed = Vec::from_iter(migrated.changed_since(stored));
    changed.into_iter().map(move |id| {
        let resource = migrated.resource(&id);
        let value = resource.map(|resource| resource.canonical_json().into());
        (id.key().into(), value)
    })
}

fn differences_from_current(
    image: &Image,
    values: BTreeMap<Bytes, Option<Bytes>>,
) -> Vec<Difference> {
    let differences = values.into_iter().map(|(key, after)| Difference {
        before: image.get(&key).map(|kv| kv.shared_value()),
        key,
        after,
    });
    differences.filter(Difference::has_effect).collect()
}
