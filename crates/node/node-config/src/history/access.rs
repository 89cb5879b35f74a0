//! The part of the config whose history and roll-outs a caller may see and change.
//!
//! It follows from the caller's key permissions alone, so the safe path needs no more of them than
//! a plain write.

use bytes::Bytes;
use model::{CONFIG_PREFIX, ConfigRevision, KEY_POLICY_PREFIX};
use proxy_config::compiled::KeysHome;
use store_api::verdict::Proposed;
use store_mvcc::{Access as Grant, Caller, Command, DeleteOp, Image, KeyRange, Op, TxnOp};
use store_server::auth_error;
use tonic::Status;

use crate::history::author::Author;
use crate::history::difference::{changes, previous_values};
use crate::history::redaction;
use crate::history::version::{ChangedResource, LISTED_RESOURCES_MAX, Version};

/// One caller's permissions on the config of one image.
pub struct Access<'a> {
    image: &'a Image,
    caller: Caller,
    /// The keys that the caller has selected: all config, or one namespace.
    prefix: String,
}

impl<'a> Access<'a> {
    pub fn new(image: &'a Image, caller: &Caller) -> Self {
        Self {
            image,
            caller: caller.clone(),
            prefix: CONFIG_PREFIX.to_owned(),
        }
    }

    /// The permissions that `author` has now. One that is no etcd user has all.
    pub(crate) fn of_author(image: &'a Image, author: &Author) -> Self {
        let user = author.user.as_deref();
        Self::new(image, &user.map_or(Caller::Internal, Caller::certified))
    }

    /// Selects only `namespace`, if there is one.
    pub fn within(mut self, namespace: Option<&str>) -> Self {
        if let Some(namespace) = namespace {
            self.prefix = prefix_of(namespace);
        }
        self
    }

    pub fn may_read(&self, key: &[u8]) -> bool {
        self.reads(&KeyRange::key(key.to_vec()))
    }

    pub fn may_read_namespace(&self, namespace: &str) -> bool {
        self.reads(&KeyRange::prefix(prefix_of(namespace)))
    }

    /// Whether the caller itself has the permission that `home` gives a Service.
    pub(crate) fn may_use(&self, home: &KeysHome) -> bool {
        let range = KeyRange::prefix(home.prefix.clone());
        self.reads(&range) && (!home.is_writable || self.writes(range))
    }

    pub fn reads_all(&self) -> bool {
        self.reads(&KeyRange::prefix(CONFIG_PREFIX))
    }

    /// Whether the caller may read and write all config. Key policies need root besides.
    pub fn is_administrator(&self) -> bool {
        let (start, end) = KeyRange::prefix(CONFIG_PREFIX).to_etcd();
        let (policies_start, policies_end) = KeyRange::prefix(KEY_POLICY_PREFIX).to_etcd();
        self.reads_all()
            && self.writes(KeyRange::from_etcd(start, policies_start))
            && self.writes(KeyRange::from_etcd(policies_end, end))
    }

    /// Whether `key` is selected and readable.
    pub fn sees(&self, key: &[u8]) -> bool {
        key.starts_with(self.prefix.as_bytes()) && self.may_read(key)
    }

    /// Whether `key` is selected, readable and writable.
    pub fn controls(&self, key: &[u8]) -> bool {
        self.sees(key) && self.writes(KeyRange::key(key.to_vec()))
    }

    /// The keys that version `number` wrote; none if it is not kept.
    pub fn keys_of(&self, number: ConfigRevision) -> Vec<Bytes> {
        let previous = previous_values(self.image, number).into_iter().flatten();
        previous.map(|(key, _)| key).collect()
    }

    /// What the caller sees of `version`; `None` if that is nothing.
    pub fn view(&self, mut version: Version) -> Option<Version> {
        if self.prefix == CONFIG_PREFIX && self.reads_all() {
            return Some(version);
        }
        if version.resources.len() < version.resource_count {
            let all = changes(self.image, version.number).ok()?;
            version.resources = all.iter().map(ChangedResource::of).collect();
        }
        let resources = &mut version.resources;
        if !resources.iter().all(|it| self.may_read(it.key.as_bytes())) {
            version.message.clear();
        }
        resources.retain(|it| self.sees(it.key.as_bytes()));
        version.resource_count = resources.len();
        resources.truncate(LISTED_RESOURCES_MAX);
        version.reason = self.redact(&version.reason);
        (version.resource_count > 0).then_some(version)
    }

    /// A roll-out's reason or figures, without what they reveal of other namespaces.
    pub fn redact(&self, text: &str) -> String {
        redaction::redact(text, |namespace| self.may_read_namespace(namespace))
    }

    /// Checks that the caller may read some of the selected keys.
    pub fn check_reader(&self) -> Result<(), Status> {
        let is_allowed = self.reads_all() || self.has_some(Grant::Read);
        self.require(is_allowed, "this command", "read", &self.selection())
    }

    /// Checks that the caller may read and write some of the selected keys.
    pub fn check_writer(&self) -> Result<(), Status> {
        let has_both = self.has_some(Grant::Read) && self.has_some(Grant::Write);
        let is_allowed = has_both || self.is_administrator();
        self.require(is_allowed, "this command", "readwrite", &self.selection())
    }

    /// Checks an `action` that only an administrator may take.
    pub fn check_all(&self, action: &str) -> Result<(), Status> {
        let keys = format!("the prefix {CONFIG_PREFIX}");
        self.require(self.is_administrator(), action, "readwrite", &keys)
    }

    /// Checks an `action` that needs the right to change `key`.
    pub fn check_control(&self, action: &str, key: &str) -> Result<(), Status> {
        self.require(self.controls(key.as_bytes()), action, "readwrite", key)
    }

    /// Checks that the caller may read a key that it wants to change.
    pub fn check_read(&self, key: &[u8]) -> Result<(), Status> {
        self.require_key(self.may_read(key), key)
    }

    /// Checks the keys of a planned change, as the store does, but names the one that is denied.
    pub fn check_txn(&self, txn: &TxnOp) -> Result<(), Status> {
        for compare in &txn.compares {
            self.check_read(compare.range.start())?;
        }
        let mut written = txn.success.iter().filter_map(|op| match op {
            Op::Put(put) => Some(&put.key),
            Op::Delete(delete) => Some(delete.range.start()),
            Op::Range(_) | Op::Txn(_) => None,
        });
        written.try_for_each(|key| {
            self.check_key_policy(key)?;
            self.require_key(self.writes(KeyRange::key(key.clone())), key)
        })
    }

    /// Checks that the caller could have made version `number`, and so may steer its roll-out.
    pub fn check_steer(&self, number: ConfigRevision) -> Result<(), Status> {
        let keys = self.keys_of(number);
        // Skein itself may carry out the revert, which the store would allow.
        keys.iter().try_for_each(|key| self.check_key_policy(key))?;
        let is_own = !keys.is_empty() && keys.iter().all(|key| self.controls(key));
        self.require(
            is_own || self.is_administrator(),
            &format!("steering or undoing the roll-out of version {number}"),
            "readwrite",
            &format!("every key below {CONFIG_PREFIX} that it changes"),
        )
    }

    fn check_key_policy(&self, key: &[u8]) -> Result<(), Status> {
        let is_allowed = !key.starts_with(KEY_POLICY_PREFIX.as_bytes())
            || self.image.auth().check_root(&self.caller).is_ok();
        self.require(is_allowed, "a change to a KeyPolicy", "root", "the store")
    }

    fn reads(&self, range: &KeyRange) -> bool {
        self.image.auth().check_read(&self.caller, range).is_ok()
    }

    fn writes(&self, range: KeyRange) -> bool {
        let delete = Command::Delete(DeleteOp::new(range));
        self.image.check_command(&self.caller, &delete).is_ok()
    }

    fn user(&self) -> &str {
        match &self.caller {
            Caller::User { name, .. } => name,
            Caller::Anonymous | Caller::Internal => "",
        }
    }

    fn has_some(&self, wanted: Grant) -> bool {
        let auth = self.image.auth();
        let names = auth.user(self.user()).into_iter().flat_map(|it| &it.roles);
        let roles = names.filter_map(|name| auth.role(name));
        roles.flat_map(|role| role.permissions()).any(|it| {
            [wanted, Grant::ReadWrite].contains(&it.access)
                && it.range.intersects_prefix(self.prefix.as_bytes())
        })
    }

    fn selection(&self) -> String {
        match self.prefix.as_str() {
            CONFIG_PREFIX => format!("the prefix {}", prefix_of("NAMESPACE")),
            prefix => format!("the prefix {prefix}"),
        }
    }

    fn require_key(&self, is_allowed: bool, key: &[u8]) -> Result<(), Status> {
        let key = String::from_utf8_lossy(key);
        self.require(is_allowed, "this change", "readwrite", &key)
    }

    fn require(
        &self,
        is_allowed: bool,
        action: &str,
        grant: &str,
        keys: &str,
    ) -> Result<(), Status> {
        // Clients log in again only on etcd's own error for a stale token.
        let known = self.image.auth().check_user(&self.caller);
        known.map_err(|error| Proposed::No.mark(auth_error(error)))?;
        if is_allowed {
            return Ok(());
        }
        Err(Proposed::No.mark(Status::permission_denied(format!(
            "skein: permission denied: {action} needs `{grant}` on {keys}, which the user `{}` \
             does not have; ask an administrator",
            self.user()
        ))))
    }
}

fn prefix_of(namespace: &str) -> String {
    format!("{CONFIG_PREFIX}{namespace}/")
}
