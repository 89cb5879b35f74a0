//! What the store can require of a method's caller, as an etcd user.

use model::CONFIG_PREFIX;
use store_mvcc::{Auth, AuthError, Caller, KeyRange};

/// What a method requires of its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requirement {
    /// Nothing.
    Open,
    /// An authenticated user. The service authorizes each message itself.
    PerMessage,
    /// Like `PerMessage`, but the token may have expired. Some clients never log in again for a
    /// stream, and would lose their locks when all members restart and forget the token's last use.
    KeepAlive,
    /// An authenticated user. The service may make further checks, as of keys or namespaces.
    User,
    /// The role root, according to this node's image.
    Root,
    /// The role root, according to a linearizable image, because no later check follows.
    RootLinearizable,
    /// Permission to read all config.
    ReadConfig,
}

impl Requirement {
    pub(crate) fn check(self, auth: &Auth, caller: &Caller) -> Result<(), AuthError> {
        match self {
            Self::Open => Ok(()),
            Self::PerMessage | Self::KeepAlive | Self::User => auth.check_user(caller),
            Self::Root | Self::RootLinearizable => auth.check_root(caller),
            Self::ReadConfig => auth.check_read(caller, &KeyRange::prefix(CONFIG_PREFIX)),
        }
    }
}
