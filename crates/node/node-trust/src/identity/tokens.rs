//! Creating, verifying and revoking join tokens.

use std::time::Duration;

use control_api::identity::TokenProof;
use mesh_identity::{
    Labels, Role, Token, TokenGrant, TokenId, TokenRecord, TokenState, Trust, record_key,
};
use model::NodeName;
use store_mvcc::Image;
use tls::date;
use tonic::{Code, Status};

use crate::identity::errors;
use crate::identity::stored::{self, Versioned};
use crate::records::Change;

/// A token with this label admits only the name that is its value.
pub(crate) const NAME_LABEL: &str = "name";

/// The number of tokens in the store. Unusable ones are deleted early to make space.
const TOKENS_MAX: usize = 10_000;
/// The number of old tokens that creating a new one deletes.
const PRUNED_MAX: usize = 32;
/// A token that lasts longer may see its root leave the CA's history, so it names the trust anchor.
/// Others do not, because a removed server could pose as the mesh under the anchor.
const ACTIVE_ROOT_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// Labels are gossiped, so they must stay small.
const LABELS_MAX: usize = 32;
const LABEL_BYTES_MAX: usize = 256;

/// A new token, and the change that makes it usable.
pub(crate) struct NewToken {
    pub(crate) token: Token,
    pub(crate) record: TokenRecord,
}

impl NewToken {
    pub(crate) fn generate(trust: &Trust, grant: TokenGrant, now: u64) -> Self {
        let servers = trust.client_addresses().cloned();
        let root = match grant.ttl > ACTIVE_ROOT_TTL_MAX {
            true => trust.lasting_root(),
            false => &trust.active_root,
        };
        let token = Token::generate(servers, root.fingerprint());
        let record = TokenRecord::new(&token, grant, now);
        Self { token, record }
    }

    /// The change that stores it, and deletes old tokens.
    pub(crate) fn store(&self, image: &Image, now: u64) -> Result<Change, Status> {
        let tokens = stored::tokens(image);
        let is_full = tokens.len() >= TOKENS_MAX;
        let is_dispensable = |token: &&TokenRecord| {
            token.is_obsolete(now) || (is_full && token.state(now) != TokenState::Active)
        };
        let pruned = tokens.iter().filter(is_dispensable).take(PRUNED_MAX);
        let change = pruned.fold(Change::new(), |change, token| {
            change.delete(&record_key::token(token.id))
        });
        if is_full && change.is_empty() {
            let message = format!("the mesh has {TOKENS_MAX} usable tokens; revoke some");
            return Err(errors::error(Code::FailedPrecondition, message));
        }
        let key = record_key::token(self.record.id);
        Ok(change.expect(&key, 0).put(&key, &self.record, None))
    }
}

pub(crate) fn validate_labels(role: Role, labels: &Labels) -> Result<(), Status> {
    if labels.len() > LABELS_MAX {
        let message = format!("too many labels; use at most {LABELS_MAX}");
        return Err(errors::invalid(message));
    }
    for (key, value) in labels {
        let has_control = key.chars().chain(value.chars()).any(char::is_control);
        if key.is_empty() || key.len() + value.len() > LABEL_BYTES_MAX || has_control {
            return Err(errors::invalid(format!(
                "invalid label {key:.64?}; use KEY=VALUE of at most {LABEL_BYTES_MAX} bytes, \
                 without control characters"
            )));
        }
    }
    match labels.get(NAME_LABEL).map(|name| name.parse::<NodeName>()) {
        Some(Err(error)) => Err(errors::invalid(format!(
            "the label `{NAME_LABEL}` sets the name of the {role}: {error}"
        ))),
        _ => Ok(()),
    }
}

/// The token whose secret `proof` has, usable or not.
pub(crate) fn authenticate(
    image: &Image,
    proof: Option<&TokenProof>,
) -> Result<Versioned<TokenRecord>, Status> {
    let found = proof.and_then(|proof| {
        let token = stored::token(image, proof.id.parse().ok()?)?;
        token.value.has_secret(&proof.secret).then_some(token)
    });
    let message = "the mesh does not know this token, which may have expired long ago; create \
                   another with `skein token create`";
    found.ok_or_else(|| errors::refusal(Code::Unauthenticated, "token-unknown", message))
}

pub(crate) fn check_usable(token: &TokenRecord, now: u64) -> Result<(), Status> {
    let (reason, problem) = match token.state(now) {
        TokenState::Active => return Ok(()),
        TokenState::Used => ("token-used", "has already been used".to_owned()),
        TokenState::Expired => {
            let problem = format!("expired on {}", date(token.expires_at));
            ("token-expired", problem)
        }
        TokenState::Revoked => ("token-revoked", "was revoked".to_owned()),
    };
    let message = format!(
        "the token {problem}; create another with `skein token create --role {}`",
        token.role
    );
    Err(errors::refusal(Code::PermissionDenied, reason, message))
}

/// The change that revokes a token, and the token as it then is.
pub(crate) fn revoke(
    image: &Image,
    id: TokenId,
    now: u64,
) -> Result<(Change, TokenRecord), Status> {
    let mut token = stored::token(image, id).ok_or_else(|| {
        let message = format!("no token has the id {id}; see `skein token list`");
        errors::error(Code::NotFound, message)
    })?;
    token.value.revoked_at.get_or_insert(now);
    Ok((token.update(), token.value))
}
