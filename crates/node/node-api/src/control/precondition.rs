//! `apply --if-revision`: refuses a change that would overwrite a later one.

use std::cell::LazyCell;
use std::collections::HashMap;

use bytes::Bytes;
use control_api::v1;
use model::{CONFIG_PREFIX, ConfigRevision};
use proxy_config::ResourceId;
use store_mvcc::{Caller, Image, KeyRange, config_history};
use store_server::auth_error;
use tonic::Status;

use crate::control::plan::refused;

/// The most conflicts that a refusal lists. It must fit into gRPC trailers.
const CONFLICTS_LISTED_MAX: usize = 20;

/// Checks that no resource that `changes` writes or deletes has changed after a store revision. The
/// plan's own compares keep that true until it commits.
pub(super) fn check(
    image: &Image,
    caller: &Caller,
    changes: &[v1::Change],
    revision: i64,
) -> Result<(), Status> {
    if !(0..=image.revision()).contains(&revision) {
        return Err(refused(&format!(
            "--if-revision: this store has no revision {revision}; use the one that `skein config \
             get -o yaml` reports"
        )));
    }
    let past = LazyCell::new(|| Past::at(image, revision));
    let mut conflicts = Vec::new();
    let written = changes.iter().filter(|it| has_effect(it));
    for id in written.filter_map(changed_id) {
        let key = id.key();
        let readable = image.auth().check_read(caller, &KeyRange::key(key.clone()));
        readable.map_err(auth_error)?;
        let problem = match image.get(key.as_bytes()) {
            Some(kv) if kv.mod_revision <= revision => continue,
            Some(kv) if kv.create_revision == kv.mod_revision => {
                format!("it was created at revision {},", kv.mod_revision)
            }
            Some(kv) => format!("it was changed at revision {},", kv.mod_revision),
            None if revision == 0 => continue,
            None if past.existed.get(key.as_bytes()) == Some(&true) => "it was deleted".to_owned(),
            None if past.is_complete => continue,
            None => "the history is too short to show that it was not deleted".to_owned(),
        };
        conflicts.push(format!(
            "{id}: {problem} after revision {revision}; see `skein config history`, read the \
             config again and repeat your edit"
        ));
    }
    if conflicts.len() > CONFLICTS_LISTED_MAX {
        let omitted = conflicts.split_off(CONFLICTS_LISTED_MAX).len();
        conflicts.push(format!("and {omitted} more"));
    }
    match conflicts.is_empty() {
        true => Ok(()),
        false => Err(refused(&conflicts.join("\n"))),
    }
}

/// Whether the resource is created, changed or deleted.
pub(super) fn has_effect(change: &v1::Change) -> bool {
    !matches!(
        change.action(),
        v1::Action::Unchanged | v1::Action::Unspecified
    )
}

/// The resource that a change is about.
pub(super) fn changed_id(change: &v1::Change) -> Option<ResourceId> {
    let v1::ResourceRef {
        kind,
        namespace,
        name,
    } = change.resource.as_ref()?;
    ResourceId::from_key(&format!("{CONFIG_PREFIX}{namespace}/{kind}/{name}"))
}

/// What the history knows about a store revision. Unlike tombstones, it survives compaction.
struct Past {
    /// For each key that has changed since, whether it existed then.
    existed: HashMap<Bytes, bool>,
    /// Whether the history has every version since.
    is_complete: bool,
}

impl Past {
    fn at(image: &Image, revision: i64) -> Self {
        let previous = config_history::previous_values(ConfigRevision(0), image.config_revision());
        let mut existed = HashMap::new();
        for kv in image
            .live(&previous)
            .filter(|kv| kv.create_revision > revision)
        {
            if let Some(key) = config_history::config_key(kv.key()) {
                existed.entry(key).or_insert_with(|| !kv.value().is_empty());
            }
        }
        let notes = config_history::notes();
        let oldest = image.live(&notes).next().map(|kv| kv.create_revision);
        Self {
            existed,
            is_complete: image.oldest_config_revision() == ConfigRevision(0)
                || oldest.unwrap_or_else(|| image.revision()) <= revision,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use node_config::history::testing::{Recorder, key};

    use super::*;

    fn config(names: &[u8]) -> BTreeMap<Bytes, Bytes> {
        names.iter().map(|it| (key(*it), "{}".into())).collect()
    }

    /// The refusal of a change to one cluster; empty if there is none.
    fn refusal(store: &Recorder, name: u8, action: v1::Action, revision: i64) -> String {
        let change = v1::Change {
            resource: Some(v1::ResourceRef {
                kind: "Cluster".into(),
                namespace: "default".into(),
                name: format!("c{name}"),
            }),
            action: action.into(),
            ..Default::default()
        };
        let checked = check(
            &store.machine.image(),
            &Caller::Internal,
            &[change],
            revision,
        );
        checked
            .err()
            .map(|it| it.message().to_owned())
            .unwrap_or_default()
    }

    #[test]
    fn a_later_change_creation_or_deletion_is_a_conflict() {
        use v1::Action::{Changed, Created, Deleted, Unchanged};
        let mut store = Recorder::default();
        store.set(&config(&[1, 2]));
        let read = store.machine.image().revision();
        store.set(&config(&[1, 3]));
        let now = store.machine.image().revision();
        for (name, action, problem) in [
            (1, Changed, "Cluster/c1: it was changed"),
            (2, Created, "Cluster/c2: it was deleted"),
            (3, Deleted, "Cluster/c3: it was created"),
        ] {
            assert!(refusal(&store, name, action, read).contains(problem));
            assert_eq!(refusal(&store, name, action, now), "");
        }
        assert_eq!(refusal(&store, 1, Unchanged, read), "");
        assert_eq!(refusal(&store, 4, Created, read), "");
        assert!(refusal(&store, 1, Changed, now + 1).contains("has no revision"));

        store.set_trimming(&config(&[1]), |_| ConfigRevision(2));
        assert!(refusal(&store, 2, Created, read).contains("the history is too short"));
        assert_eq!(refusal(&store, 2, Created, 0), "");
    }
}
