//! Creates and refreshes sessions. Providers revoke a refresh token that is used twice, so a node
//! first locks the session in the store, and leaves the result there for the other nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use proxy_config::filter::oidc::Oidc;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::claims::{drop_claim, merge, optional};
use super::cookies::SESSION_BYTES_MAX;
use super::failure::Failure;
use super::provider::{Provider, Tokens};
use super::sealed::{Keys, Login, Session, Stored};
use crate::api::provider::Logins;
use crate::api::request::Claims;
use crate::session_store::{Operation, Realm, SessionId, lock, now};

/// How long requests wait for one refresh, before they continue with the claims that they have.
const WAIT_MAX: Duration = Duration::from_secs(5);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(20);
/// Covers [`REFRESH_TIMEOUT`], the calls to the store, and the skew between nodes.
const LOCK_SECONDS: u64 = 60;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after the provider was unavailable.
const RETRY_SECONDS: u64 = 15;
/// How long a node keeps a result, for requests that still have the previous cookie.
const RESULT_LIFETIME: Duration = Duration::from_secs(1);
/// The sessions of one filter that a node refreshes at a time. Further requests get a 503.
const REFRESHES_MAX: usize = 4096;
/// How long a logout waits for the revocation, which then continues without it.
const REVOCATION_WAIT_MAX: Duration = Duration::from_secs(2);
/// What [`Session::stale_since`] adds to a sealed session.
const STALE_SINCE_BYTES: usize = 36;
/// Further, smaller claims stay in the session.
const DROPPED_CLAIMS_MAX: usize = 128;
const TOKEN_SECONDS_DEFAULT: u64 = 300;
/// A longer ID token would exceed the provider's limit for a URL.
const LOGOUT_HINT_BYTES_MAX: usize = 6000;

/// The result of a refresh.
#[derive(Clone)]
pub(super) enum Refreshed {
    Current(Arc<Session>),
    /// The store or the provider did not respond in time.
    Postponed,
    Ended(String),
    Overloaded,
}

/// A refresh that all requests of a session wait for.
#[derive(Clone)]
pub(super) struct Refresh {
    result: watch::Receiver<Option<Refreshed>>,
    deadline: Instant,
}

pub(super) struct Sessions {
    pub(super) settings: Arc<Oidc>,
    pub(super) keys: Keys,
    pub(super) provider: Provider,
    pub(super) realm: Arc<Realm>,
    pub(super) runtime: Handle,
    pub(super) refreshes: Mutex<HashMap<SessionId, Refresh>>,
    pub(super) logins: Mutex<Logins>,
}

impl Sessions {
    /// An outage of the provider is no evidence about the settings.
    pub(super) fn count_login(&self, failure: Option<&Failure>) {
        self.report("an OIDC login failed", failure);
        let mut logins = self.logins.lock();
        match failure {
            None => logins.succeeded += 1,
            Some(Failure::Unavailable(_) | Failure::Refused(_)) => {}
            Some(Failure::Misconfigured(cause)) => {
                logins.failed += 1;
                logins.last_error.clone_from(cause);
            }
        }
    }

    fn report(&self, what: &str, failure: Option<&Failure>) {
        match failure {
            None => self.provider.problems.clear(),
            Some(Failure::Refused(_)) => {}
            Some(failure) => self.provider.problems.report(what, failure),
        }
    }

    pub(super) async fn revoke(self: &Arc<Self>, refresh_token: String) {
        let this = self.clone();
        let task = self.runtime.spawn(async move {
            if let Err(error) = Box::pin(this.provider.revoke(&refresh_token)).await {
                let issuer = &this.settings.issuer;
                tracing::warn!(%issuer, %error, "failed to revoke an OIDC refresh token");
            }
        });
        let _ = timeout(REVOCATION_WAIT_MAX, task).await;
    }

    pub(super) fn redirect_uri(&self, login: &Login) -> String {
        format!("{}{}", login.origin, self.settings.callback_path)
    }

    /// Redeems an authorization code.
    pub(super) async fn create(
        &self,
        login: &Login,
        code: &str,
        site: String,
    ) -> Result<Session, Failure> {
        let permit = self.provider.logins.try_acquire();
        let _permit = permit.map_err(|_| Failure::Unavailable("too many logins".into()))?;
        let grant = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("code_verifier", &login.verifier),
            ("redirect_uri", &self.redirect_uri(login)),
        ];
        let tokens = self.provider.tokens(&grant).await?;
        let claims = self
            .provider
            .verify(tokens.id_token.as_deref().unwrap_or_default())
            .await?;
        if claims.get("nonce").and_then(Value::as_str) != Some(&login.nonce()) {
            return Err(Failure::Refused("invalid ID token: wrong nonce".into()));
        }
        let id = SessionId::new(now() + self.settings.session_lifetime.as_secs());
        let session = Session {
            id,
            site,
            // A logout everywhere may have been in this same second.
            started: now().max(self.realm.earliest_start(self.keys.user_id(&claims))),
            refresh_at: 0,
            stale_since: None,
            claims,
            access_token: None,
        };
        let mut userinfo_claims = Vec::new();
        let stored = Stored {
            session: self
                .complete(session, &tokens, &mut userinfo_claims)
                .await?,
            userinfo_claims,
            refresh_token: tokens.refresh_token,
            logout_hint: tokens
                .id_token
                .filter(|it| it.len() <= LOGOUT_HINT_BYTES_MAX),
            locked_until: 0,
        };
        if let Err(error) = self
            .realm
            .call(Operation::Swap(id, 0, self.keys.seal(&stored)))
            .await
        {
            tracing::warn!(
                error,
                "failed to store an OIDC session; it cannot be refreshed"
            );
        }
        Ok(stored.session)
    }

    /// Adds what comes from the access token.
    async fn complete(
        &self,
        mut session: Session,
        tokens: &Tokens,
        userinfo_claims: &mut Vec<String>,
    ) -> Result<Session, Failure> {
        let expires = session.claims.get("exp").and_then(Value::as_u64);
        let seconds = tokens.expires_in().or_else(|| expires?.checked_sub(now()));
        let seconds = seconds.unwrap_or(TOKEN_SECONDS_DEFAULT);
        session.refresh_at = now().saturating_add(seconds - seconds / 10);
        session.stale_since = None;
        if self.settings.uses_userinfo {
            let claims = self.provider.userinfo(&tokens.access_token).await?;
            require_same_subject(&claims, &session)?;
            // Without a new ID token, the claims that only the last one had still hold.
            if tokens.id_token.is_none() {
                session.claims.retain(|name, _| {
                    !userinfo_claims.contains(name) && !claims.contains_key(name)
                });
            }
            *userinfo_claims = claims.keys().cloned().collect();
            merge(&mut session.claims, claims);
        }
        session.access_token = self
            .settings
            .forwards_access_token
            .then(|| tokens.access_token.clone());
        // A postponed refresh must still fit.
        let bytes = |session: &Session| self.keys.seal(session).len() + STALE_SINCE_BYTES;
        for name in optional(&self.settings, &session.claims)
            .iter()
            .take(DROPPED_CLAIMS_MAX)
        {
            if self.settings.keep_claims.is_none() && bytes(&session) <= SESSION_BYTES_MAX {
                break;
            }
            drop_claim(&mut session.claims, name);
        }
        match bytes(&session) {
            ..=SESSION_BYTES_MAX => Ok(session),
            bytes => Err(Failure::Misconfigured(format!(
                "the session needs {bytes} bytes of cookies, and the limit is {SESSION_BYTES_MAX}; \
                 request fewer claims"
            ))),
        }
    }

    /// The refresh has a task of its own, so that a client that disconnects loses no token.
    pub(super) async fn refresh(self: &Arc<Self>, id: SessionId) -> Refreshed {
        if !self.realm.is_reachable() {
            return Refreshed::Postponed;
        }
        let Some(Refresh {
            mut result,
            deadline,
        }) = self.join_refresh(id)
        else {
            return Refreshed::Overloaded;
        };
        let result = timeout_at(deadline, result.wait_for(Option::is_some)).await;
        result
            .ok()
            .and_then(|it| it.ok()?.clone())
            .unwrap_or(Refreshed::Postponed)
    }

    fn join_refresh(self: &Arc<Self>, id: SessionId) -> Option<Refresh> {
        let mut refreshes = lock(&self.refreshes);
        if !refreshes.contains_key(&id) && refreshes.len() < REFRESHES_MAX {
            let (this, (sender, result)) = (self.clone(), watch::channel(None));
            refreshes.insert(
                id,
                Refresh {
                    result,
                    deadline: Instant::now() + WAIT_MAX,
                },
            );
            self.runtime.spawn(async move {
                let result = this.lock_and_refresh(id).await;
                sender.send_replace(Some(result.unwrap_or(Refreshed::Postponed)));
                sleep(RESULT_LIFETIME).await;
                lock(&this.refreshes).remove(&id);
            });
        }
        refreshes.get(&id).cloned()
    }

    async fn lock_and_refresh(&self, id: SessionId) -> Result<Refreshed, String> {
        loop {
            let current = self.realm.call(Operation::Get(id)).await?;
            let stored = self.keys.open::<Stored>(current.value.as_bytes());
            let Some(mut stored) = stored.filter(|it| it.session.id == id) else {
                return Ok(Refreshed::Ended("unknown session".into()));
            };
            if now() < stored.session.refresh_at {
                return Ok(Refreshed::Current(Arc::new(stored.session)));
            }
            if stored.locked_until <= now() {
                stored.locked_until = now() + LOCK_SECONDS;
                let own = self.keys.seal(&stored);
                let locked = self
                    .realm
                    .call(Operation::Swap(id, current.revision, own.clone()))
                    .await?;
                if locked.value == own {
                    return Ok(self.refresh_locked(stored, locked.revision).await);
                }
            }
            sleep(LOCK_POLL_INTERVAL).await;
        }
    }

    async fn refresh_locked(&self, mut stored: Stored, revision: i64) -> Refreshed {
        let id = stored.session.id;
        let result = timeout(REFRESH_TIMEOUT, Box::pin(self.redeem(&mut stored))).await;
        match result.unwrap_or_else(|_| Err(Failure::Unavailable("timed out".into()))) {
            Ok(()) => self.provider.problems.clear(),
            Err(failure @ (Failure::Misconfigured(_) | Failure::Refused(_))) => {
                self.report("an OIDC refresh failed", Some(&failure));
                self.realm.end(id).await;
                return Refreshed::Ended(failure.to_string());
            }
            Err(failure @ Failure::Unavailable(_)) => {
                self.report("postponed an OIDC refresh", Some(&failure));
                let due = stored.session.refresh_at;
                stored.session.stale_since.get_or_insert(due);
                stored.session.refresh_at = now() + RETRY_SECONDS;
            }
        }
        stored.locked_until = 0;
        // This is the only copy of the new refresh token.
        let unlock = Operation::Swap(id, revision, self.keys.seal(&stored));
        while self.realm.call(unlock.clone()).await.is_err() && now() < id.expires() {
            sleep(LOCK_POLL_INTERVAL * 5).await;
        }
        Refreshed::Current(Arc::new(stored.session))
    }

    /// Keeps a new refresh token even if a later step fails.
    async fn redeem(&self, stored: &mut Stored) -> Result<(), Failure> {
        let Some(token) = stored.refresh_token.clone() else {
            return Err(Failure::Refused("no refresh token".into()));
        };
        let grant = [("grant_type", "refresh_token"), ("refresh_token", &token)];
        let tokens = self.provider.tokens(&grant).await?;
        stored.refresh_token = Some(tokens.refresh_token.clone().unwrap_or(token));
        let mut session = stored.session.clone();
        if let Some(token) = &tokens.id_token {
            session.claims = self.provider.verify(token).await?;
            require_same_subject(&session.claims, &stored.session)?;
        }
        stored.session = self
            .complete(session, &tokens, &mut stored.userinfo_claims)
            .await?;
        Ok(())
    }
}

fn require_same_subject(claims: &Claims, session: &Session) -> Result<(), Failure> {
    match claims.get("sub") == session.claims.get("sub") {
        true => Ok(()),
        false => Err(Failure::Misconfigured(
            "the provider named another subject".into(),
        )),
    }
}
