//! The keys of the identity records, relative to the store's internal prefix.

use crate::id::{IdentityId, TokenId};

/// The prefix of all identity records.
pub const PREFIX: &str = "identity/";
/// The [`CaRecord`](crate::CaRecord). Its secret is [`CaKeys`](crate::CaKeys).
pub const CA: &str = "identity/ca";
/// The [`AnchorRecord`](crate::AnchorRecord). Its secret is the anchor's key, in PEM.
pub const ANCHOR: &str = "identity/anchor";
/// The [`RecoveryPublicKey`](crate::RecoveryPublicKey), if the mesh has one.
pub const RECOVERY: &str = "identity/recovery";
/// The [`RecoveryPublicKey`](crate::RecoveryPublicKey) that `skein init` created. It stays when
/// [`RECOVERY`] is replaced.
pub const INITIAL_RECOVERY: &str = "identity/initial-recovery";
/// The [`Restoration`](crate::Restoration) of a mesh that was restored with its recovery key.
pub const RESTORATION: &str = "identity/restoration";
/// The [`GossipRecord`](crate::GossipRecord). Its secret is [`GossipKeys`](crate::GossipKeys).
pub const GOSSIP: &str = "identity/gossip";
/// The [`Removals`](crate::Removals). Every deletion of an identity must also write this record,
/// which advances the revision of the trust document.
pub const REMOVALS: &str = "identity/removals";
/// The prefix of the [`IdentityRecord`](crate::IdentityRecord)s.
pub const IDENTITIES: &str = "identity/identities/";
/// The prefix of the [`TokenRecord`](crate::TokenRecord)s.
pub const TOKENS: &str = "identity/tokens/";

/// The key of one identity's record.
pub fn identity(id: IdentityId) -> String {
    format!("{IDENTITIES}{id}")
}

/// The key of one token's record.
pub fn token(id: TokenId) -> String {
    format!("{TOKENS}{id}")
}
