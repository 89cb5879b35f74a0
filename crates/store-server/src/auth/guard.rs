//! Who calls, and whether they may: asked of every call on the client port.
//!
//! Owns the rule of each path; a path without one needs a user. The rights by key are judged where
//! the keys are: on the image that a read is answered from, and in apply. All others are judged here, and
//! again when the message is there. Never turns a caller away for what this node has not heard yet: a
//! refusal is looked at again on a linearizable image.
//!
//! A call is made by the user of its token or, if it has none, by the user that the Common Name of
//! its verified client certificate names. An invalid token is an error whatever the certificate.

use std::sync::Arc;

use model::CONFIG_PREFIX;
use rpc::{Answering, Call, CommonName, Handler, MessageLimits, Services};
use store_api::errors;
use store_api::verdict::Proposed;
use store_mvcc::{Auth, AuthError, Caller, Command, Image, KeyRange};
use store_raft::Store;
use tonic::codegen::http::{HeaderMap, header};
use tonic::{Request, Status};

use crate::auth::tokens::{Tokens, now_ms};
use crate::corruption;
use crate::limits::Limits;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::require_leader::{RequireLeader, has_leader};
use crate::request::response::auth_error;

/// The metadata that carries a token.
const TOKEN: &str = "token";

/// What a path asks of its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Requirement {
    /// Nothing.
    Open,
    /// To be a user. What else it asks is judged behind the guard, with the message.
    PerMessage,
    /// To be a user.
    User,
    /// To have the role root, by this node's image.
    Root,
    /// The same, by a linearizable image: nothing asks again behind it.
    RootLinearizable,
    /// To be able to read all config.
    ReadConfig,
}

/// What judges its caller itself when it has the message, or each message of a stream.
const AUTHORIZED_PER_MESSAGE: [&str; 8] = [
    "/etcdserverpb.KV/",
    "/etcdserverpb.Watch/",
    "/etcdserverpb.Lease/LeaseGrant",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Lease/LeaseRevoke",
    "/skein.v1.Config/Apply",
    "/v3electionpb.Election/",
    "/v3lockpb.Lock/",
];

/// The rule of a path.
fn requirement_for(path: &str) -> Requirement {
    match path {
        _ if AUTHORIZED_PER_MESSAGE
            .iter()
            .any(|prefix| path.starts_with(prefix)) =>
        {
            Requirement::PerMessage
        }
        "/etcdserverpb.Auth/Authenticate"
        | "/grpc.health.v1.Health/Check"
        | "/grpc.health.v1.Health/Watch" => Requirement::Open,
        // The services ask on.
        "/etcdserverpb.Auth/UserGet"
        | "/etcdserverpb.Auth/RoleGet"
        | "/etcdserverpb.Cluster/MemberList"
        | "/etcdserverpb.Maintenance/Alarm"
        | "/etcdserverpb.Maintenance/Status" => Requirement::User,
        "/etcdserverpb.Maintenance/Defragment"
        | "/etcdserverpb.Maintenance/Hash"
        | "/etcdserverpb.Maintenance/HashKV"
        | "/etcdserverpb.Maintenance/Snapshot" => Requirement::Root,
        "/skein.v1.Config/RotateDataKey" => Requirement::RootLinearizable,
        "/skein.v1.Mesh/Explain" | "/skein.v1.Mesh/Graph" => Requirement::ReadConfig,
        // Changes of users are judged by apply, too, but not before a password is hashed.
        _ if path.starts_with("/etcdserverpb.Auth/") => Requirement::Root,
        _ if path.starts_with("/etcdserverpb.Cluster/")
            || path.starts_with("/etcdserverpb.Maintenance/") =>
        {
            Requirement::RootLinearizable
        }
        _ => Requirement::User,
    }
}

impl Requirement {
    fn check(self, auth: &Auth, caller: &Caller) -> Result<(), AuthError> {
        match self {
            Self::Open => Ok(()),
            Self::PerMessage | Self::User => auth.check_user(caller),
            Self::Root | Self::RootLinearizable => auth.check_root(caller),
            Self::ReadConfig => auth.check_read(caller, &KeyRange::prefix(CONFIG_PREFIX)),
        }
    }
}

/// Judges calls. A clone is another handle.
#[derive(Clone)]
pub(crate) struct Authorizer {
    store: Store,
    reader: Reader,
    tokens: Arc<Tokens>,
    limits: Limits,
}

impl Authorizer {
    pub(crate) fn new(store: Store, reader: Reader, limits: Limits) -> Self {
        let tokens = Arc::new(Tokens::new(limits.auth_token_ttl));
        Self {
            store,
            reader,
            tokens,
            limits,
        }
    }

    /// The store that is asked.
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// Refuses, before it is proposed, what its caller may not.
    ///
    /// # Errors
    /// etcd's.
    pub(crate) async fn authorize(
        &self,
        caller: &Caller,
        command: &Command,
        leader_deadline: LeaderDeadline,
    ) -> Result<(), Status> {
        let check = |image: &Image| {
            let result = image.check_command(caller, command);
            result.map_err(auth_error)
        };
        self.check_with_recheck(&self.store.image(), check, leader_deadline)
            .await
    }

    /// Whether the caller has the role root, by now.
    ///
    /// # Errors
    /// etcd's, and `Unavailable` when no leader answered in time.
    pub(crate) async fn check_root(
        &self,
        caller: &Caller,
        leader_deadline: LeaderDeadline,
    ) -> Result<(), Status> {
        let image = self.reader.linearizable(leader_deadline).await?;
        image.auth().check_root(caller).map_err(auth_error)
    }

    /// Whether whoever calls may, as nobody, so that [`Authorizer::authorize_caller`] need not be asked.
    fn allows_anonymous(&self, requirement: Requirement, call: &Call) -> bool {
        match requirement {
            Requirement::Open => true,
            Requirement::PerMessage => {
                let image = self.store.image();
                !image.auth().is_enabled()
                    && token(call.headers()).is_none()
                    && certificate_user(image.auth(), call.extensions().get()).is_none()
            }
            Requirement::User
            | Requirement::Root
            | Requirement::RootLinearizable
            | Requirement::ReadConfig => false,
        }
    }

    /// The call with who makes it, if they may.
    async fn authorize_call(
        &self,
        requirement: Requirement,
        mut call: Call,
    ) -> Result<Call, Status> {
        let common_name = call.extensions().get::<CommonName>().cloned();
        let common_name = common_name.as_ref();
        let mut caller = self
            .authorize_caller(requirement, call.headers(), common_name)
            .await?;
        if requirement != Requirement::PerMessage {
            // The message may come when auth has been enabled, or the caller has lost its rights.
            call = rpc::buffer_request(call, MessageLimits::default().request).await?;
            caller = self
                .authorize_caller(requirement, call.headers(), common_name)
                .await?;
        }
        call.extensions_mut().insert(caller);
        Ok(call)
    }

    /// Who calls, if they may.
    async fn authorize_caller(
        &self,
        requirement: Requirement,
        headers: &HeaderMap,
        common_name: Option<&CommonName>,
    ) -> Result<Caller, Status> {
        if requirement == Requirement::Open {
            return Ok(Caller::Anonymous);
        }
        let leader_deadline = LeaderDeadline::of_headers(headers, &self.limits);
        let token = token(headers);
        let check = |image: &Image| {
            let caller = self.authenticate(image.auth(), token, common_name)?;
            requirement
                .check(image.auth(), &caller)
                .map_err(auth_error)?;
            Ok(caller)
        };
        let local = self.store.image();
        if requirement == Requirement::RootLinearizable {
            let read = self.reader.linearizable(leader_deadline).await;
            let result = read.and_then(|image| check(&image));
            return result.map_err(|status| Proposed::No.mark(status));
        }
        // Whoever has a token got it where auth is on: that is news here, if there is somebody to ask.
        if token.is_some() && !local.auth().is_enabled() && has_leader(&self.store.status()) {
            let read = self.reader.linearizable(leader_deadline).await;
            let result = check(&read.unwrap_or(local));
            return result.map_err(|status| Proposed::No.mark(status));
        }
        self.check_with_recheck(&local, check, leader_deadline)
            .await
    }

    fn authenticate(
        &self,
        auth: &Auth,
        token: Option<&[u8]>,
        common_name: Option<&CommonName>,
    ) -> Result<Caller, Status> {
        match (auth.token_key(), token) {
            (Some(key), Some(token)) => {
                let caller = self.tokens.open(key, token, now_ms());
                caller.ok_or_else(errors::invalid_auth_token)
            }
            (Some(_), None) if common_name.is_none() => Err(errors::user_empty()),
            (Some(_), None) => {
                certificate_user(auth, common_name).ok_or_else(errors::permission_denied)
            }
            // Named while auth is disabled, too, so that its streams go on when auth is enabled.
            (None, None) => Ok(certificate_user(auth, common_name).unwrap_or_default()),
            (None, Some(_)) => Ok(Caller::Anonymous),
        }
    }

    /// Judges on this node's own image, and before it refuses, on a linearizable one, if there is one.
    async fn check_with_recheck<T>(
        &self,
        local: &Image,
        check: impl Fn(&Image) -> Result<T, Status>,
        leader_deadline: LeaderDeadline,
    ) -> Result<T, Status> {
        let denied = match check(local) {
            Ok(found) => return Ok(found),
            Err(refused) => refused,
        };
        match self.reader.linearizable(leader_deadline).await {
            Ok(image) => check(&image),
            Err(_) => Err(denied),
        }
        .map_err(|status| Proposed::No.mark(status))
    }
}

/// The user that a client certificate names, if there is such a user.
fn certificate_user(auth: &Auth, common_name: Option<&CommonName>) -> Option<Caller> {
    let name = &*common_name?.0;
    auth.user(name).map(|_| Caller::certified(name))
}

/// The token that a call brings; the second name is the one of etcd's gateway.
fn token(headers: &HeaderMap) -> Option<&[u8]> {
    let token = headers
        .get(TOKEN)
        .or_else(|| headers.get(header::AUTHORIZATION));
    token.map(|token| {
        let bytes = token.as_bytes();
        let bare = bytes.split_at_checked("bearer ".len());
        match bare {
            Some((kind, bare)) if kind.eq_ignore_ascii_case(b"bearer ") => bare,
            _ => bytes,
        }
    })
}

/// Who makes a call that came through the client port.
pub fn caller_of<T>(request: &Request<T>) -> Caller {
    // A call that was not asked comes as nobody's.
    let caller = request.extensions().get::<Caller>();
    caller.cloned().unwrap_or_default()
}

/// Services that ask every call who makes it. A clone is the same.
#[derive(Clone)]
pub(crate) struct GuardedServices(Arc<Inner>);

/// What is behind the guard, and whom the guard asks.
struct Inner {
    services: Services,
    authorizer: Authorizer,
    require_leader: RequireLeader,
}

impl GuardedServices {
    pub(crate) fn new(
        services: Services,
        authorizer: Authorizer,
        require_leader: RequireLeader,
    ) -> Self {
        Self(Arc::new(Inner {
            services,
            authorizer,
            require_leader,
        }))
    }

    /// Whether gRPC has the service that `call` names.
    pub(crate) fn contains(&self, call: &Call) -> bool {
        self.0.services.contains(call)
    }
}

impl Handler for GuardedServices {
    fn handle(&self, call: Call) -> Answering {
        let inner = &self.0;
        if let Err(status) = inner.require_leader.check(call.headers()) {
            return rpc::reject(status);
        }
        let path = call.uri().path();
        if let Err(status) = corruption::check_path(&inner.authorizer.store, path) {
            return rpc::reject(status);
        }
        let requirement = requirement_for(path);
        // Nearly always nobody need be asked.
        if inner.authorizer.allows_anonymous(requirement, &call) {
            return inner.services.handle(call);
        }
        let inner = Arc::clone(inner);
        Box::pin(async move {
            match inner.authorizer.authorize_call(requirement, call).await {
                Ok(call) => inner.services.handle(call).await,
                Err(status) => status.into_http(),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_rule_names_needs_a_user() {
        assert_eq!(
            requirement_for("/etcdserverpb.KV/Range"),
            Requirement::PerMessage
        );
        assert_eq!(
            requirement_for("/some.new.Service/Method"),
            Requirement::User
        );
        assert_eq!(
            requirement_for("/etcdserverpb.Auth/SomethingNew"),
            Requirement::Root
        );
        assert_eq!(
            requirement_for("/etcdserverpb.Maintenance/SomethingNew"),
            Requirement::RootLinearizable
        );
        assert_eq!(
            requirement_for("/etcdserverpb.Auth/AuthStatus"),
            Requirement::Root
        );
        assert_eq!(
            requirement_for("/grpc.health.v1.Health/Other"),
            Requirement::User
        );
    }

    #[test]
    fn tokens_come_by_two_names_bare_or_not() {
        let token_from = |name: &'static str, value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            token(&headers).map(<[u8]>::to_vec)
        };
        for value in ["abc", "Bearer abc", "bearer abc"] {
            for name in ["token", "authorization"] {
                assert_eq!(token_from(name, value).as_deref(), Some(&b"abc"[..]));
            }
        }
        assert_eq!(token_from("other", "abc"), None);
    }
}
