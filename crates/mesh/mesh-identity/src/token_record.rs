//! What the store keeps of a token: what it grants, and a hash of its secret.

use std::time::Duration;

use control_api::identity as api;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;
use tls::sha256;

use crate::id::{Role, TokenId};
use crate::record::Labels;
use crate::token::Token;

/// The default lifetime of a token.
pub const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(3600);
/// How long an unusable token is remembered, so that using it gets a specific error.
const RETENTION_SECONDS: u64 = 7 * 24 * 3600;

/// What a new token grants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenGrant {
    /// The role of the identities that it creates.
    pub role: Role,
    /// The labels of the identities that it creates.
    pub labels: Labels,
    /// Its lifetime.
    pub ttl: Duration,
    /// How often it may be used. 0 is unlimited.
    pub uses: u32,
    /// Whether a node may take the name of one that is down.
    pub replace: bool,
}

/// Whether a token can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenState {
    /// It can be used.
    Active,
    /// It has no uses left.
    Used,
    /// Its lifetime has ended.
    Expired,
    /// It was revoked.
    Revoked,
}

/// A token in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// The public id.
    pub id: TokenId,
    /// The role of the identities that it creates.
    pub role: Role,
    /// The labels of the identities that it creates.
    pub labels: Labels,
    /// When it was created.
    pub created_at: u64,
    /// The first second in which it cannot be used.
    pub expires_at: u64,
    /// How often it may be used in all. 0 is unlimited.
    pub uses: u32,
    /// How often it has been used.
    pub used: u32,
    /// When it was last used.
    pub used_at: Option<u64>,
    /// When it was revoked.
    pub revoked_at: Option<u64>,
    /// Whether a node may take the name of one that is down.
    #[serde(default)]
    pub replace: bool,
    /// The secret is random, so a plain SHA-256 protects it.
    secret_hash: String,
}

impl TokenRecord {
    /// The record of a new token.
    pub fn new(token: &Token, grant: TokenGrant, now: u64) -> Self {
        Self::with_hash(token.id, hash(&token.secret.0), grant, now)
    }

    pub(crate) fn with_hash(id: TokenId, secret_hash: String, grant: TokenGrant, now: u64) -> Self {
        Self {
            id,
            role: grant.role,
            labels: grant.labels,
            created_at: now,
            expires_at: now.saturating_add(grant.ttl.as_secs()),
            uses: grant.uses,
            used: 0,
            used_at: None,
            revoked_at: None,
            replace: grant.replace,
            secret_hash,
        }
    }

    /// Whether `secret` is this token's, in constant time.
    pub fn has_secret(&self, secret: &[u8]) -> bool {
        hash(secret)
            .as_bytes()
            .ct_eq(self.secret_hash.as_bytes())
            .into()
    }

    /// Whether it can be used at `now`.
    pub fn state(&self, now: u64) -> TokenState {
        if self.revoked_at.is_some() {
            TokenState::Revoked
        } else if self.is_used_up() {
            TokenState::Used
        } else if now >= self.expires_at {
            TokenState::Expired
        } else {
            TokenState::Active
        }
    }

    fn is_used_up(&self) -> bool {
        self.uses != 0 && self.used >= self.uses
    }

    /// Counts one use.
    pub fn record_use(&mut self, now: u64) {
        self.used = self.used.saturating_add(1);
        self.used_at = Some(now);
    }

    /// Whether it has been unusable for so long that the record can be deleted.
    pub fn is_obsolete(&self, now: u64) -> bool {
        let used_up_at = self.used_at.filter(|_| self.is_used_up());
        let ends = [self.revoked_at, used_up_at].into_iter().flatten();
        now >= ends
            .fold(self.expires_at, u64::min)
            .saturating_add(RETENTION_SECONDS)
    }

    /// Converts to the API.
    pub fn to_api(&self, now: u64) -> api::TokenInfo {
        let state = match self.state(now) {
            TokenState::Active => api::TokenState::Active,
            TokenState::Used => api::TokenState::Used,
            TokenState::Expired => api::TokenState::Expired,
            TokenState::Revoked => api::TokenState::Revoked,
        };
        api::TokenInfo {
            id: self.id.to_string(),
            role: self.role.to_api(),
            labels: self.labels.clone(),
            created_at: self.created_at,
            expires_at: self.expires_at,
            uses: self.uses,
            used: self.used,
            state: state.into(),
        }
    }
}

pub(crate) fn hash(secret: &[u8]) -> String {
    HEXLOWER.encode(&sha256(secret))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Fingerprint;

    fn record(uses: u32) -> (Token, TokenRecord) {
        let token = Token::generate([], Fingerprint([0; 32]));
        let grant = TokenGrant {
            replace: false,
            role: Role::Agent,
            labels: Labels::new(),
            ttl: Duration::from_secs(60),
            uses,
        };
        let record = TokenRecord::new(&token, grant, 100);
        (token, record)
    }

    #[test]
    fn a_token_ends_with_its_last_use_and_is_remembered_for_a_week() {
        let (token, mut record) = record(2);
        assert!(record.has_secret(&token.secret.0));
        assert!(!record.has_secret(&[0; 16]) && !record.has_secret(&[]));
        record.record_use(101);
        assert_eq!(record.state(102), TokenState::Active);
        record.record_use(103);
        assert_eq!(record.state(1000), TokenState::Used);
        assert!(!record.is_obsolete(102 + RETENTION_SECONDS));
        assert!(record.is_obsolete(103 + RETENTION_SECONDS));
    }

    #[test]
    fn an_unlimited_token_ends_by_expiry_or_revocation() {
        let (_, mut record) = record(0);
        record.record_use(101);
        assert_eq!(record.state(159), TokenState::Active);
        assert_eq!(record.state(160), TokenState::Expired);
        record.revoked_at = Some(110);
        assert_eq!(record.state(111), TokenState::Revoked);
    }
}
