//! What a write keeps of the resource that it replaces, so that omitting a field lifts no protection.
//!
//! Admission applies this to every put. Plans apply it first, so that they show what is stored, and
//! so that they can replace a delete of the Defaults, which admission can only refuse.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::{CONFIG_PREFIX, ConfigRevision};
use proxy_config::resource::Spec;
use proxy_config::{Kind, Resource, ResourceId, parse_value};
use store_mvcc::{Image, KeyRange};

use crate::{history, migration};

/// The config that a change starts from.
pub struct Kept<'a> {
    image: &'a Image,
    /// The values before the roll-out that the change ends. That roll-out may be failing, so all of
    /// it is undone.
    undone: BTreeMap<Bytes, Option<Bytes>>,
    keeps_settings: bool,
}

impl<'a> Kept<'a> {
    pub fn new(image: &'a Image, ends_rollout: Option<ConfigRevision>) -> Self {
        let undone = ends_rollout.and_then(|it| history::previous_values(image, it));
        Self {
            image,
            undone: undone.into_iter().flatten().collect(),
            keeps_settings: true,
        }
    }

    /// For a rollback, which restores the settings of its version even where that omits them.
    #[must_use]
    pub fn without_settings(mut self) -> Self {
        self.keeps_settings = false;
        self
    }

    /// What to store in place of `written`, where `None` is a delete.
    pub fn resource(&self, id: &ResourceId, written: Option<Resource>) -> Option<Resource> {
        match self.stored(id) {
            Some(stored) => self.merge(&stored, written),
            None => written,
        }
    }

    /// The same for a value. One that keeps nothing, or does not parse, stays byte for byte.
    pub fn value(&self, key: &[u8], written: Option<Bytes>) -> Option<Bytes> {
        let key = String::from_utf8_lossy(key);
        let Some(stored) = ResourceId::from_key(&key).and_then(|it| self.stored(&it)) else {
            return written;
        };
        let Ok(parsed) = (written.as_ref().map(|it| parse_value(&key, it))).transpose() else {
            return written;
        };
        match self.merge(&stored, parsed.clone()) {
            merged if merged == parsed => written,
            merged => merged.map(|it| it.canonical_json().into()),
        }
    }

    /// What replaces the delete of a Cluster to which only withdrawn namespaces still refer. Their
    /// routes must link, and must not reach a new Cluster of this name. `requested` is the state
    /// of each key in the same change.
    pub fn placeholder(
        &self,
        id: &ResourceId,
        requested: &BTreeMap<String, (ResourceId, Option<Resource>)>,
    ) -> Option<Resource> {
        let placeholder = self.stored(id)?.placeholder()?;
        let config = KeyRange::prefix(CONFIG_PREFIX);
        let unchanged = self.image.live(&config).filter_map(|kv| {
            let (key, json) = (str::from_utf8(kv.key()), str::from_utf8(kv.value()));
            let (key, json) = (key.ok()?, json.ok()?);
            let may_refer = json.contains(&*id.name.name) || json.contains("\\u");
            (may_refer && !requested.contains_key(key))
                .then(|| parse_value(key, kv.value()).ok())?
        });
        let written = requested.values().filter_map(|it| it.1.as_ref());
        let users = (unchanged.filter_map(|it| it.is_cut_off_from(&placeholder)))
            .chain(written.filter_map(|it| it.is_cut_off_from(&placeholder)));
        let is_needed = users.reduce(|all, is_cut_off| all && is_cut_off)?;
        is_needed.then_some(placeholder)
    }

    /// What remains of the Defaults after a delete.
    pub(crate) fn defaults(&self) -> Option<Resource> {
        self.resource(&ResourceId::defaults(), None)
    }

    fn merge(&self, stored: &Resource, written: Option<Resource>) -> Option<Resource> {
        if written.is_some() || stored.kind() != Kind::Defaults {
            return written.map(|it| it.keeping(stored));
        }
        let rest = Resource::empty_defaults().keeping(stored);
        let mut needed = rest.clone();
        if let Spec::Defaults(spec) = &mut needed.spec {
            (spec.edition).take_if(|named| *named == migration::first_edition(self.image));
        }
        (needed != Resource::empty_defaults()).then_some(rest)
    }

    /// The resource, if it may have something to keep.
    fn stored(&self, id: &ResourceId) -> Option<Resource> {
        if !matches!(id.kind, Kind::Defaults | Kind::Cluster | Kind::Service) {
            return None;
        }
        let key = id.key();
        let value = match self.undone.get(key.as_bytes()) {
            Some(previous) => previous.as_deref()?,
            None => self.image.get(key.as_bytes())?.value(),
        };
        // Parsing a large Cluster is slow, and few have the field. JSON may escape its name.
        let has_field = |json: &str| json.contains("withdrawn_namespaces") || json.contains("\\u");
        if id.kind != Kind::Defaults && !str::from_utf8(value).is_ok_and(has_field) {
            return None;
        }
        let mut stored = parse_value(&key, value).ok()?;
        if let Spec::Defaults(spec) = &mut stored.spec
            && !self.keeps_settings
        {
            (spec.edition, spec.bind_ipv6, spec.links_leave_root) = (None, None, None);
        }
        Some(stored)
    }
}
