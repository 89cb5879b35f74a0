//! Identifies the caller of a call and checks its permissions.
//!
//! The caller is the user of the token or, without a token, the user named by the Common Name of
//! the verified client certificate. An invalid token is an error regardless of the certificate.
//!
//! Before a call is denied, the check is repeated on a linearizable image, so a lagging node does
//! not deny a valid call.

use std::sync::Arc;

use rpc::{Call, CommonName, MessageLimits};
use store_api::errors;
use store_api::verdict::Proposed;
use store_mvcc::{Auth, Caller, Command, Image};
use store_raft::Store;
use tokio::time::timeout_at;
use tonic::Status;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Extensions, HeaderMap};

use crate::auth::basic::{self, Credentials};
use crate::auth::passwords::Passwords;
use crate::auth::token_sync::TokenSync;
use crate::auth::tokens::{TokenHold, Tokens, now_ms};
use crate::limits::Limits;
use crate::methods::Requirement;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::rejected;
use crate::request::require_leader::has_leader;
use crate::request::response::auth_error;

/// The metadata that carries a token.
const TOKEN: &str = "token";

/// Authenticates callers and checks their permissions. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Authorizer {
    store: Store,
    reader: Reader,
    sync: Arc<TokenSync>,
    limits: Limits,
}

/// The caller of a plain HTTP request.
pub(crate) struct Login {
    pub(crate) caller: Caller,
    _token: Option<TokenHold>,
}

/// In the extensions of an in-process call, the caller that [`Authorizer::log_in`] has identified.
#[derive(Clone)]
struct LoggedIn(Caller);

impl Authorizer {
    pub(crate) fn new(store: Store, reader: Reader, sync: TokenSync, limits: Limits) -> Self {
        Self {
            store,
            reader,
            sync: Arc::new(sync),
            limits,
        }
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// Checks that `caller` may execute `command`, before it is proposed.
    ///
    /// # Errors
    /// etcd's auth errors.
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
        if self
            .store
            .check_image(|image| !image.auth().is_enabled() && check(image).is_ok())
        {
            return Ok(());
        }
        self.check_with_recheck(&self.store.image(), check, leader_deadline)
            .await
    }

    /// Checks on a linearizable image that the caller has the role root.
    ///
    /// # Errors
    /// etcd's auth errors, or `Unavailable` if no leader responded in time.
    pub(crate) async fn check_root(
        &self,
        caller: &Caller,
        leader_deadline: LeaderDeadline,
    ) -> Result<(), Status> {
        let image = self.reader.linearizable(leader_deadline).await?;
        image.auth().check_root(caller).map_err(auth_error)
    }

    /// Whether the call may proceed anonymously, without [`Authorizer::authorize_caller`].
    pub(super) fn allows_anonymous(&self, requirement: Requirement, call: &Call) -> bool {
        match requirement {
            Requirement::Open => true,
            Requirement::PerMessage | Requirement::KeepAlive => self.store.check_image(|image| {
                !image.auth().is_enabled()
                    && token(call.headers()).is_none()
                    && certificate_user(image.auth(), call.extensions().get()).is_none()
            }),
            Requirement::User
            | Requirement::Root
            | Requirement::RootLinearizable
            | Requirement::ReadConfig => false,
        }
    }

    /// Authorizes the call and adds its [`Caller`] to the extensions.
    pub(super) async fn authorize_call(
        &self,
        requirement: Requirement,
        mut call: Call,
    ) -> Result<Call, Status> {
        let authorizing = self.authorize_caller(requirement, call.headers(), call.extensions());
        let mut caller = match authorizing.await {
            Ok(caller) => caller,
            Err(status) => {
                rejected::report(call, &status).await;
                return Err(status);
            }
        };
        if !matches!(
            requirement,
            Requirement::PerMessage | Requirement::KeepAlive
        ) {
            // By the time the message arrives, auth may be enabled or the caller's permissions
            // revoked.
            call = rpc::buffer_request(call, MessageLimits::default().request).await?;
            caller = self
                .authorize_caller(requirement, call.headers(), call.extensions())
                .await?;
        }
        call.extensions_mut().insert(caller);
        Ok(call)
    }

    /// Identifies the caller of a plain HTTP request, which may also send a password. Calls that
    /// are made with the request's extensions then run as that caller.
    ///
    /// # Errors
    /// etcd's auth errors, or "too many requests" if the queue of `passwords` is full.
    pub(crate) async fn log_in(
        &self,
        head: &mut Parts,
        passwords: &Passwords,
    ) -> Result<Login, Status> {
        let (headers, extensions) = (&head.headers, &head.extensions);
        let caller = match basic::credentials(headers).transpose()? {
            None => (self.authorize_caller(Requirement::User, headers, extensions)).await?,
            Some(credentials) => {
                let deadline = LeaderDeadline::of_headers(headers, &self.limits);
                let verified = self.verify(&credentials, passwords, deadline).await?;
                if let Some(observer) = rpc::observer(extensions)
                    && verified != Some(Caller::Anonymous)
                {
                    observer.user(&credentials.name);
                }
                verified.ok_or_else(errors::auth_failed)?
            }
        };
        if let Caller::User { name, .. } = &caller {
            rpc::identify_client(name);
        }
        let _token = self.hold_token(headers);
        head.extensions.insert(LoggedIn(caller.clone()));
        Ok(Login { caller, _token })
    }

    /// `None` for a wrong password. As with a token, the caller carries the auth revision of the
    /// check, so a change of the password ends its access.
    async fn verify(
        &self,
        Credentials { name, password }: &Credentials,
        passwords: &Passwords,
        deadline: LeaderDeadline,
    ) -> Result<Option<Caller>, Status> {
        let account = |image: &Image| {
            let auth = image.auth();
            let hash = auth.user(name).and_then(|user| user.password_hash.clone());
            (auth.is_enabled(), hash, auth.revision())
        };
        let verify = async |hash, revision| {
            let matches = passwords
                .verify_for_connection(name, password, hash)
                .await?;
            let name = name.clone();
            Ok::<_, Status>(matches.then_some(Caller::User { name, revision }))
        };
        let (was_enabled, tried, revision) = self.store.check_image(account);
        if was_enabled && let Some(caller) = verify(tried.clone(), revision).await? {
            return Ok(Some(caller));
        }
        if has_leader(&self.store.status()) {
            drop(self.reader.read(deadline, |_| ()).await);
        }
        match self.store.check_image(account) {
            (false, ..) => Ok(Some(Caller::Anonymous)),
            (true, hash, _) if was_enabled && hash == tried => Ok(None),
            (true, hash, revision) => verify(hash, revision).await,
        }
    }

    /// Keeps the call's token from expiring, unless it already has.
    pub(super) fn hold_token(&self, headers: &HeaderMap) -> Option<TokenHold> {
        let token = token(headers)?;
        let key = self.store.check_image(|image| image.auth().token_key())?;
        self.sync.tokens.hold(key, token, now_ms())
    }

    /// Waits until the token is known to be valid, or the other members have reported their uses.
    async fn wait_for_sync(&self, token: &[u8], deadline: LeaderDeadline) -> Result<(), Status> {
        let key = || self.store.check_image(|image| image.auth().token_key());
        let open = |key| self.sync.tokens.open(key, token, now_ms());
        let mut is_synced = self.sync.is_synced.subscribe();
        let known = is_synced.wait_for(|is_synced| *is_synced || key().and_then(open).is_some());
        if timeout_at(deadline.at, known).await.is_err() && key().is_some() {
            // The client must try another node, not discard its token.
            return Err(Proposed::No.mark(errors::no_leader()));
        }
        Ok(())
    }

    /// Returns the caller if it meets `requirement`.
    async fn authorize_caller(
        &self,
        requirement: Requirement,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Caller, Status> {
        if requirement == Requirement::Open {
            return Ok(Caller::Anonymous);
        }
        let leader_deadline = LeaderDeadline::of_headers(headers, &self.limits);
        let token = token(headers);
        // A keep-alive does not depend on its token's last use.
        let may_skip =
            || requirement == Requirement::KeepAlive && self.store.image().auth().is_enabled();
        if let Some(token) = token.filter(|_| !*self.sync.is_synced.borrow() && !may_skip()) {
            Box::pin(self.wait_for_sync(token, leader_deadline)).await?;
        }
        let check = |image: &Image| {
            let caller = match extensions.get() {
                Some(LoggedIn(caller)) => caller.clone(),
                None => self.authenticate(requirement, image.auth(), token, extensions.get())?,
            };
            if let Caller::User { name, .. } = &caller {
                rpc::identify_client(name);
                if let Some(observer) = rpc::observer(extensions) {
                    observer.user(name);
                }
            }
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
        // A token implies that auth is enabled, so this node may be lagging. Catch up if there is a
        // leader.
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
        requirement: Requirement,
        auth: &Auth,
        token: Option<&[u8]>,
        common_name: Option<&CommonName>,
    ) -> Result<Caller, Status> {
        match (auth.token_key(), token) {
            (Some(key), Some(token)) => {
                let caller = match requirement {
                    Requirement::KeepAlive => Tokens::unseal(key, token).map(|it| it.caller),
                    _ => self.sync.tokens.open(key, token, now_ms()),
                };
                caller.ok_or_else(errors::invalid_auth_token)
            }
            (Some(_), None) if common_name.is_none() => Err(errors::user_empty()),
            (Some(_), None) => {
                certificate_user(auth, common_name).ok_or_else(errors::permission_denied)
            }
            // Identify the user even while auth is disabled, so that its streams survive enabling
            // auth.
            (None, None) => Ok(certificate_user(auth, common_name).unwrap_or_default()),
            (None, Some(_)) => Ok(Caller::Anonymous),
        }
    }

    /// Runs `check` on the local image. If it fails, runs it again on a linearizable image, if
    /// available.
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
        // Boxed, to keep the future of every permitted request small.
        match Box::pin(self.reader.linearizable(leader_deadline)).await {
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

/// The token of a call. etcd's gateway sends it as `authorization`.
fn token(headers: &HeaderMap) -> Option<&[u8]> {
    let token = rpc::header(headers, TOKEN).or_else(|| rpc::header(headers, "authorization"));
    token.map(|token| {
        let bytes = token.as_bytes();
        let bare = bytes.split_at_checked("bearer ".len());
        match bare {
            Some((kind, bare)) if kind.eq_ignore_ascii_case(b"bearer ") => bare,
            _ => bytes,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_token_from_either_header_with_optional_bearer_prefix() {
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
