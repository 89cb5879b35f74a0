//! Plans `Changes.Apply`: owners, pruning, and replacing the version of an active roll-out.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use control_api::{change as pb, v1};
use model::{CONFIG_PREFIX, ConfigRevision};
use node_config::history::{self, Access, Delivery};
use node_config::staging::record;
use node_trust::secrets::data_keys::DataKeys;
use proxy_config::{Name, Resource, ResourceId, initial_policy, parse_value};
use store_mvcc::{Caller, Image, KeyRange};
use tonic::Status;

use crate::control::plan::{DesiredState, Plan, label, owner_of, refused};

/// The longest time that a change may wait for confirmation, and block other changes.
const CONFIRM_WITHIN_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// A parsed request.
pub(super) struct Apply {
    caller: Caller,
    requested: DesiredState,
    prune: Option<Prune>,
    take_over: bool,
    is_all_now: bool,
    is_dry_run: bool,
}

/// Selects the resources to delete unless they are requested.
struct Prune {
    owner: Name,
    /// The key prefix of the namespace, or of all config.
    prefix: String,
}

/// The config that a change starts from: the committed one, with the version that it replaces
/// undone.
struct Base<'a> {
    image: &'a Image,
    undone: BTreeMap<Bytes, Option<Bytes>>,
}

/// How the requested change reaches the nodes.
pub(super) fn delivery(request: &pb::ApplyRequest) -> Result<Delivery, Status> {
    let confirm_within = Duration::from_millis(request.confirm_within_ms);
    if confirm_within > CONFIRM_WITHIN_MAX {
        return Err(refused(
            "--confirm-within is longer than 7 days; choose a shorter time",
        ));
    }
    let confirm_within = Some(confirm_within).filter(|time| !time.is_zero());
    match pb::Staging::try_from(request.staging) {
        Ok(pb::Staging::AllNow) if confirm_within.is_some() => Err(refused(
            "--all-now cannot be combined with --confirm-within; remove one of them",
        )),
        Ok(pb::Staging::AllNow) => Ok(Delivery::AllNow),
        Ok(staging) => Ok(Delivery::Default {
            rollout: staging == pb::Staging::Staged,
            confirm_within,
        }),
        Err(_) => Err(refused("the kind of staging is unknown; upgrade this node")),
    }
}

impl Apply {
    pub(super) fn read(request: &pb::ApplyRequest, caller: Caller) -> Result<Self, Status> {
        let mut requested = DesiredState::read(&request.documents, &request.deletes)?;
        let owner = name("owner", &request.owner)?;
        if let Some(owner) = &owner {
            let mut resources = requested.resources_mut();
            resources.try_for_each(|resource| set_owner(resource, owner))?;
        }
        let prune = request.prune.then(|| Prune::read(request, owner));
        Ok(Self {
            caller,
            requested,
            prune: prune.transpose()?,
            take_over: request.take_over,
            is_all_now: request.staging() == pb::Staging::AllNow,
            is_dry_run: request.options.as_ref().is_some_and(|it| it.dry_run),
        })
    }

    pub(super) fn plan(&self, image: &Image, keys: &DataKeys) -> Result<Plan, Status> {
        let active = self.is_all_now.then(|| record::current(image)).flatten();
        let replaced = active.map(|current| current.version());
        let base = Base::new(image, replaced)?;
        let mut desired = self.requested.clone();
        for resource in desired.resources_mut() {
            self.resolve_owner(resource, &base)?;
        }
        desired.keep_secret_values(image, keys, &self.caller);
        let access = Access::new(image, &self.caller);
        let not_compared = match self.is_dry_run {
            true => desired.skip_secret_values(image, &access),
            false => Vec::new(),
        };
        let has_own_policy = (desired.resources_mut()).any(|it| initial_policy::is_replaced_by(it));
        if has_own_policy && base.has_initial_policy() {
            desired.insert_unless_requested(initial_policy::resource().id(), None);
        }
        // Another team may use the same owner name.
        let owned = self.prune.iter().flat_map(|prune| base.owned_keys(prune));
        for key in owned.filter(|key| access.may_read(key)) {
            desired.insert_unless_requested(stored_id(&key)?, None);
        }
        for (key, value) in &base.undone {
            let previous = value.as_ref().map(|value| stored_resource(key, value));
            desired.insert_unless_requested(stored_id(key)?, previous.transpose()?);
        }
        let mut plan = desired.plan_ending(image, keys, replaced)?;
        for change in &mut plan.changes {
            if (change.resource.as_ref()).is_some_and(|it| not_compared.contains(it)) {
                change.set_action(v1::Action::Unspecified);
            }
        }
        Ok(Plan {
            // A roll-out that starts after planning must not be ended without being undone.
            reads_whole_config: self.prune.is_some() || self.is_all_now,
            ends_rollout: replaced,
            ..plan
        })
    }

    /// Keeps the stored owner if the resource names none, and protects it from another one.
    /// With `take_over`, the resource stays as it is written, which can remove the owner.
    fn resolve_owner(&self, resource: &mut Resource, base: &Base<'_>) -> Result<(), Status> {
        if self.take_over {
            return Ok(());
        }
        let key = resource.key();
        // The refusal would reveal the stored owner.
        Access::new(base.image, &self.caller).check_read(key.as_bytes())?;
        let Some(stored) = base.get(key.as_bytes()).and_then(owner_of) else {
            return Ok(());
        };
        match &resource.metadata.owner {
            None => resource.metadata.owner = Some(stored),
            Some(owner) if *owner != stored => {
                return Err(refused(&format!(
                    "{}: owner: it belongs to `{stored}`; pass --take-over to give it to `{owner}`",
                    label(&resource.id())
                )));
            }
            Some(_) => {}
        }
        Ok(())
    }
}

impl Prune {
    fn read(request: &pb::ApplyRequest, owner: Option<Name>) -> Result<Self, Status> {
        let owner = owner.ok_or_else(|| refused("--prune needs an owner; add --owner NAME"))?;
        if request.documents.is_empty() {
            return Err(refused(&format!(
                "the input is empty, so --prune would delete everything that `{owner}` owns; \
                 check the files, or use `skein config delete`"
            )));
        }
        let prefix = match name("namespace", &request.prune_namespace)? {
            Some(namespace) => format!("{CONFIG_PREFIX}{namespace}/"),
            None => CONFIG_PREFIX.to_owned(),
        };
        Ok(Self { owner, prefix })
    }
}

impl<'a> Base<'a> {
    fn new(image: &'a Image, replaced: Option<ConfigRevision>) -> Result<Self, Status> {
        let undo = replaced.map(|version| history::inverse(image, version));
        let undo = undo.transpose()?.into_iter().flatten();
        let undone = undo.map(|it| (it.key, it.after)).collect();
        Ok(Self { image, undone })
    }

    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        match self.undone.get(key) {
            Some(previous) => previous.as_deref(),
            None => self.image.get(key).map(|kv| kv.value()),
        }
    }

    fn has_initial_policy(&self) -> bool {
        let key = initial_policy::resource().key();
        let stored = self.get(key.as_bytes());
        let stored = stored.and_then(|value| parse_value(&key, value).ok());
        stored.is_some_and(|it| initial_policy::is_unedited(&it))
    }

    fn owned_keys(&self, prune: &Prune) -> Vec<Bytes> {
        let range = KeyRange::prefix(prune.prefix.clone());
        let committed = self.image.live(&range).map(|kv| kv.key());
        let undone = self
            .undone
            .keys()
            .map(|key| &key[..])
            .filter(|key| range.contains(key));
        let is_owned =
            |key: &&[u8]| self.get(key).and_then(owner_of).as_ref() == Some(&prune.owner);
        committed
            .chain(undone)
            .filter(is_owned)
            .map(Bytes::copy_from_slice)
            .collect()
    }
}

fn set_owner(resource: &mut Resource, owner: &Name) -> Result<(), Status> {
    match resource.metadata.owner.replace(owner.clone()) {
        Some(named) if named != *owner => Err(refused(&format!(
            "{}: owner: the document names `{named}`, but --owner is `{owner}`; remove one of them",
            label(&resource.id())
        ))),
        _ => Ok(()),
    }
}

/// Parses a field of the request; `None` if it is empty.
fn name(field: &str, text: &str) -> Result<Option<Name>, Status> {
    let parsed = (!text.is_empty()).then(|| text.parse::<Name>()).transpose();
    parsed.map_err(|error| refused(&format!("{field}: {error}")))
}

fn stored_id(key: &[u8]) -> Result<ResourceId, Status> {
    ResourceId::from_key(&String::from_utf8_lossy(key)).ok_or_else(|| unreadable(key))
}

fn stored_resource(key: &[u8], value: &[u8]) -> Result<Resource, Status> {
    parse_value(&String::from_utf8_lossy(key), value).map_err(|_| unreadable(key))
}

fn unreadable(key: &[u8]) -> Status {
    refused(&format!(
        "{}: this node cannot read the stored resource; upgrade it",
        String::from_utf8_lossy(key)
    ))
}
