//! The `oidc` filter: OpenID Connect's authorization code flow, for browsers.
//!
//! A request needs only its encrypted cookie and the node's list of ended sessions. The store is
//! called for a login, a refresh and a logout.

mod claims;
mod cookies;
mod failure;
mod flow;
mod provider;
mod sealed;
mod sessions;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use claims::lacks_needed;
use cookies::Cookies;
use failure::Failure;
use flow::{Flow, failure_reply, site};
use http::{HeaderName, HeaderValue, header};
use http_head::{HeaderList, Token};
use parking_lot::Mutex;
use provider::Provider;
use proxy_client::{Client, ClientOptions};
use proxy_config::filter::FilterId;
use proxy_config::filter::credentials::Source;
use proxy_config::filter::jwt::find_claim;
use proxy_config::filter::oidc::Oidc;
use proxy_config::secret::trim_value;
use sealed::{Keys, Session};
use sessions::{Refreshed, Sessions};
use tokio::runtime::Handle;

use crate::api::factory::{FilterFactory, StartError, WorkerContext};
use crate::api::filter::{Decision, Filter, Response};
use crate::api::metrics::{MetricSink, Results};
use crate::api::provider::{LoginProblem, Logins, ProviderError};
use crate::api::reply::{Flag, Reply};
use crate::api::request::{Claims, Request};
use crate::jwt::{TokenCache, claim_header};
use crate::node::NodeContext;
use crate::session_store::{SessionId, UserId, now};

/// The total length of the cookies that one worker caches for one filter.
const CACHE_BYTES_MAX: usize = 2 << 20;
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");
const LACKS_CLAIMS: &str = "the session has dropped a claim that is now needed";
const TOO_STALE: &str = "no refresh within `max_stale`";
const RESULTS: [&str; 7] = [
    "allowed",
    "stale",
    "redirected",
    "login",
    "logout",
    "denied",
    "failed",
];

pub(crate) fn start(
    id: &Arc<FilterId>,
    settings: &Arc<Oidc>,
    node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    let options = ClientOptions {
        ca: settings.trusted_ca.clone(),
        ..ClientOptions::default()
    };
    let client = Client::new(options).map_err(|error| StartError(error.to_string()))?;
    let client = client.restricted(node.permits_of(&id.resource.name.namespace));
    let runtime = Handle::try_current().map_err(|error| StartError(error.to_string()))?;
    let client_secret = client_secret(settings, node)?;
    // Changing the form of these texts would end all sessions in an upgrade.
    let filter = filter_text(id);
    let scope = format!("{filter}\n{}\n{}", settings.issuer, settings.client_id);
    let keys = Keys::derive(&node.open_secret(&settings.cookie_secret)?, &scope);
    Ok(Arc::new(Factory {
        sessions: Arc::new(Sessions {
            settings: settings.clone(),
            provider: Provider::new(settings.clone(), client_secret, client),
            realm: node.realms.open(
                keys.realm_token.clone(),
                node.cache_dir.as_deref(),
                &runtime,
            ),
            keys,
            runtime,
            refreshes: Mutex::default(),
            logins: Mutex::default(),
        }),
        http: Cookies::new(&filter, false),
        https: Cookies::new(&filter, true),
        results: Results::new(RESULTS, node.workers),
    }))
}

fn filter_text(id: &FilterId) -> String {
    let route = id
        .route
        .as_ref()
        .map(ToString::to_string)
        .unwrap_or_default();
    format!("{}\n{route}\n{}", id.resource.key(), id.name)
}

/// The cookie that a session starts in, for each scheme.
pub(crate) fn session_sources(id: &FilterId) -> [Source; 2] {
    let filter = filter_text(id);
    [false, true]
        .map(|is_https| Source::Cookie(Cookies::new(&filter, is_https).first_part().into()))
}

/// Removes the cookies of an `oidc` filter from a request that skips it.
pub fn remove_oidc_cookies(id: &FilterId, headers: &mut HeaderList) {
    let filter = filter_text(id);
    for is_https in [false, true] {
        let cookies = Cookies::new(&filter, is_https);
        if cookies.are_in(headers) {
            cookies.remove(headers);
        }
    }
}

/// Tries the provider as a login at `host` would.
pub(crate) async fn check(
    settings: &Arc<Oidc>,
    host: &str,
    client: Client,
    node: &NodeContext,
) -> Result<(), ProviderError> {
    let secret = client_secret(settings, node).map_err(|it| ProviderError::Failed(it.0))?;
    let provider = Provider::new(settings.clone(), secret, client);
    provider.check(host).await
}

fn client_secret(settings: &Oidc, node: &NodeContext) -> Result<Option<String>, StartError> {
    let source = settings.client_secret.as_ref();
    let secret = source.map(|it| node.open_secret(it)).transpose()?;
    Ok(secret.map(|it| String::from_utf8_lossy(trim_value(&it)).into_owned()))
}

struct Factory {
    sessions: Arc<Sessions>,
    http: Cookies,
    https: Cookies,
    results: Results<7>,
}

impl FilterFactory for Factory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        OidcFilter::on(Rc::new(Worker {
            shared: self,
            index: worker.index,
            cache: RefCell::new(TokenCache::new(CACHE_BYTES_MAX)),
        }))
    }

    fn logins(&self) -> Logins {
        self.sessions.logins.lock().clone()
    }

    fn login_problem(&self) -> Option<LoginProblem> {
        self.sessions.provider.problems.current()
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
    }
}

/// A decrypted session, prepared for its requests.
struct User {
    id: SessionId,
    owner: UserId,
    site: String,
    started: u64,
    expires: u64,
    refresh_at: u64,
    stale_since: Option<u64>,
    /// Whether it has dropped a claim that the settings now need.
    lacks_claims: bool,
    subject: Option<Arc<str>>,
    claims: Rc<Claims>,
    headers: Vec<(HeaderName, HeaderValue)>,
    /// The realm's generation in which the session had not ended, which saves taking its lock.
    checked: Cell<Option<u64>>,
}

impl User {
    fn new(session: Session, sessions: &Sessions) -> Self {
        let settings = &sessions.settings;
        let Session {
            id,
            site,
            started,
            refresh_at,
            stale_since,
            claims,
            access_token,
        } = session;
        let headers = settings.claim_headers.iter().filter_map(|it| {
            let claim = find_claim(&claims, &it.claim).filter(|value| !value.is_null())?;
            Some((it.header.clone(), claim_header(claim)))
        });
        let bearer = access_token
            .filter(|_| settings.forwards_access_token)
            .and_then(|token| {
                let mut value = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
                value.set_sensitive(true);
                Some((header::AUTHORIZATION, value))
            });
        Self {
            id,
            owner: sessions.keys.user_id(&claims),
            site,
            started,
            expires: id
                .expires()
                .min(started.saturating_add(settings.session_lifetime.as_secs())),
            refresh_at,
            stale_since,
            lacks_claims: lacks_needed(settings, &claims),
            subject: claims.get("sub").and_then(|it| it.as_str()).map(Into::into),
            headers: headers.chain(bearer).collect(),
            claims: Rc::new(claims),
            checked: Cell::new(None),
        }
    }

    /// Whether a request needs neither a refresh nor a login.
    fn is_current(&self, max_stale: Duration) -> bool {
        let is_overdue = self.stale_since.is_some() && self.is_too_stale(max_stale);
        !self.lacks_claims && !is_overdue && now() < self.refresh_at
    }

    fn is_too_stale(&self, max_stale: Duration) -> bool {
        let due = self.stale_since.unwrap_or(self.refresh_at);
        due.saturating_add(max_stale.as_secs()) <= now()
    }

    fn result(&self) -> &'static str {
        self.stale_since.map_or("allowed", |_| "stale")
    }
}

struct Worker {
    shared: Arc<Factory>,
    index: usize,
    cache: RefCell<TokenCache<Rc<User>>>,
}

impl Worker {
    fn cookies(&self, request: &dyn Request) -> &Cookies {
        match request.scheme() {
            "https" => &self.shared.https,
            _ => &self.shared.http,
        }
    }

    /// The error is the rule for the access log.
    fn authenticate(&self, request: &dyn Request) -> Result<Rc<User>, &'static str> {
        let (sessions, mut cache) = (&self.shared.sessions, self.cache.borrow_mut());
        let sealed = self
            .cookies(request)
            .session(request)
            .ok_or("missing session")?;
        let user = cache.get(&sealed).or_else(|| {
            let user = Rc::new(User::new(sessions.keys.open(&sealed)?, sessions));
            cache.insert(&sealed, user.clone());
            Some(user)
        });
        let user = user
            .filter(|it| it.site == site(request))
            .ok_or("invalid session")?;
        let generation = Some(sessions.realm.generation());
        if user.checked.get() != generation
            && (sessions.realm.has_ended(user.id)
                || user.started < sessions.realm.earliest_start(user.owner))
        {
            return Err("session ended");
        }
        user.checked.set(generation);
        (now() < user.expires)
            .then_some(user)
            .ok_or("session expired")
    }

    fn allow(&self, request: &mut dyn Request, user: &User, result: &'static str) -> Decision<'_> {
        self.cookies(request).remove(request.headers_mut());
        if self.shared.sessions.settings.forwards_access_token {
            request.remove_header(&header::AUTHORIZATION);
        }
        for (name, value) in &user.headers {
            request.headers_mut().insert(name, value.clone());
        }
        request.set_claims(user.claims.clone());
        let mut log = request.log();
        (log.user, log.user_header) = (user.subject.clone(), None);
        self.shared.results.count(self.index, result);
        Decision::Continue
    }

    fn reply(&self, reply: Result<Box<Reply>, Failure>, success: &'static str) -> Decision<'_> {
        let mut reply = reply.unwrap_or_else(|failure| failure_reply(&failure, "/"));
        reply.headers.insert(Token::CacheControl, NO_STORE);
        let result = match reply.flag {
            None => success,
            Some(Flag::Failed) => "failed",
            Some(_) => "denied",
        };
        self.shared.results.count(self.index, result);
        Decision::Reply(reply)
    }
}

struct OidcFilter {
    worker: Rc<Worker>,
    /// The session that was refreshed for this request, and its new cookies.
    refreshed: Cell<Option<(SessionId, Vec<HeaderValue>)>>,
}

impl Filter for OidcFilter {
    fn for_request(&self) -> Option<Rc<dyn Filter>> {
        Some(Self::on(self.worker.clone()))
    }

    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        self.redact(request);
        let settings = &self.worker.shared.sessions.settings;
        let is_own =
            request.path() == settings.callback_path || request.path() == settings.logout_path;
        match self.worker.authenticate(request) {
            Ok(user) if !is_own && user.is_current(settings.max_stale) => {
                self.worker.allow(request, &user, user.result())
            }
            user => Decision::Wait(Box::pin(self.decide(request, user))),
        }
    }

    fn on_response<'a>(
        &'a self,
        request: &'a dyn Request,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        self.redact(request);
        // A slow response must not replace the cookies of a later login.
        if let Some((id, cookies)) = self.refreshed.take()
            && !self.worker.shared.sessions.realm.has_ended(id)
        {
            response.headers.insert(Token::CacheControl, NO_STORE);
            for cookie in cookies {
                response.headers.append(Token::SetCookie, cookie);
            }
        }
        Decision::Continue
    }
}

impl OidcFilter {
    fn on(worker: Rc<Worker>) -> Rc<dyn Filter> {
        Rc::new(Self {
            worker,
            refreshed: Cell::new(None),
        })
    }

    /// Keeps the authorization code out of the access log and traces.
    fn redact(&self, request: &dyn Request) {
        if request.path() == self.worker.shared.sessions.settings.callback_path {
            request.log().redacted_query = Some("".into());
        }
    }

    async fn decide<'a>(
        &'a self,
        request: &'a mut dyn Request,
        user: Result<Rc<User>, &'static str>,
    ) -> Decision<'a> {
        let (worker, sessions) = (&self.worker, &self.worker.shared.sessions);
        let max_stale = sessions.settings.max_stale;
        let flow = Flow {
            sessions,
            cookies: worker.cookies(request),
            request: &*request,
        };
        if request.path() == sessions.settings.callback_path {
            let is_signed_in = user.is_ok_and(|it| it.is_current(max_stale));
            return worker.reply(Ok(flow.callback(is_signed_in).await), "login");
        }
        if request.path() == sessions.settings.logout_path {
            request.log().user = user.as_ref().ok().and_then(|it| it.subject.clone());
            let session = user.ok().map(|it| (it.id, it.owner));
            return worker.reply(Ok(flow.logout(session).await), "logout");
        }
        let rule = match user {
            Err(rule) => rule.to_owned(),
            Ok(user) if user.lacks_claims => LACKS_CLAIMS.to_owned(),
            Ok(user) => match sessions.refresh(user.id).await {
                Refreshed::Current(session)
                    if lacks_needed(&sessions.settings, &session.claims) =>
                {
                    LACKS_CLAIMS.to_owned()
                }
                Refreshed::Current(session) => {
                    let user = User::new(Session::clone(&session), sessions);
                    if user.stale_since.is_some() && user.is_too_stale(max_stale) {
                        return worker.reply(Err(Failure::Unavailable(TOO_STALE.into())), "failed");
                    }
                    self.refreshed
                        .set(Some((user.id, flow.session_cookies(&session))));
                    return worker.allow(request, &user, user.result());
                }
                Refreshed::Postponed if !user.is_too_stale(max_stale) => {
                    return worker.allow(request, &user, "stale");
                }
                // A login works without the store.
                Refreshed::Postponed => TOO_STALE.to_owned(),
                Refreshed::Overloaded => {
                    return worker.reply(
                        Err(Failure::Unavailable("too many refreshes".into())),
                        "failed",
                    );
                }
                Refreshed::Ended(reason) => reason,
            },
        };
        worker.reply(flow.require_login(rule).await, "redirected")
    }
}
