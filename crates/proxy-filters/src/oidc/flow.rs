//! The replies that take a browser through a login and a logout.

use std::borrow::Cow;

use http::{HeaderValue, Method, StatusCode, header};
use http_head::Token;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use subtle::ConstantTimeEq;

use super::cookies::Cookies;
use super::provider::{Failure, with_query};
use super::sealed::{Login, Session, Stored, digest, random_text};
use super::sessions::Sessions;
use crate::api::reply::{Flag, Reply};
use crate::api::request::Request;
use crate::credentials::{challenge, unauthorized, unavailable};
use crate::discovery::quoted;
use crate::headers::list_items;
use crate::session_store::{SessionId, UserId, now};

/// How long a user may take at the provider.
const LOGIN_SECONDS: u64 = 3600;
/// A login from a longer path and query returns to `/`.
const TARGET_BYTES_MAX: usize = 2048;

/// One request's step of the flow.
pub(super) struct Flow<'a> {
    pub(super) sessions: &'a Sessions,
    pub(super) cookies: &'a Cookies,
    pub(super) request: &'a dyn Request,
}

impl Flow<'_> {
    /// The reply to a request that has no session, because of `rule`.
    pub(super) async fn require_login(&self, rule: String) -> Result<Box<Reply>, Failure> {
        let Self {
            sessions,
            cookies,
            request,
        } = *self;
        if !is_navigation(request) {
            return Ok(login_required(request, rule));
        }
        let metadata = sessions.provider.metadata().await?;
        let target = format!("{}{}", request.forwarded_path(), request.query());
        let is_usable = target.starts_with('/') && target.len() <= TARGET_BYTES_MAX;
        let login = Login {
            browser: cookies.browser_id(request),
            verifier: random_text(),
            origin: origin(request),
            target: if is_usable { target } else { "/".into() },
            expires: now() + LOGIN_SECONDS,
        };
        let own = [
            ("response_type", "code"),
            ("client_id", &sessions.settings.client_id),
            ("redirect_uri", &sessions.redirect_uri(&login)),
            ("scope", &sessions.settings.scope),
            ("state", &sessions.keys.seal(&login)),
            ("nonce", &login.nonce()),
            ("code_challenge", &digest(&login.verifier)),
            ("code_challenge_method", "S256"),
        ];
        let further = sessions
            .settings
            .parameters
            .iter()
            .map(|(name, value)| (&**name, &**value));
        let fields: Vec<_> = own.into_iter().chain(further).collect();
        let reply = redirect(&with_query(&metadata.authorization_endpoint, &fields), rule);
        Ok(with_cookies(
            reply,
            cookies.set_browser_id(&login.browser, LOGIN_SECONDS),
        ))
    }

    pub(super) async fn callback(&self, is_signed_in: bool) -> Result<Box<Reply>, Failure> {
        let Self {
            sessions,
            cookies,
            request,
        } = *self;
        let refused = |rule: &str| Failure::Refused(rule.to_owned());
        let parameter = |name: &str| query_parameter(request, name);
        let login = parameter("state").and_then(|it| sessions.keys.open::<Login>(it.as_bytes()));
        let login = login
            .filter(|it| it.origin == origin(request))
            .ok_or_else(|| refused("invalid state"))?;
        // With the origin in front, a path such as `//other.test` stays on this site.
        let back = redirect(&format!("{}{}", login.origin, login.target), "login".into());
        // Another tab was faster, the user went back, or the login must start again.
        if is_signed_in || login.expires <= now() {
            return Ok(back);
        }
        let is_starter = |id: &str| bool::from(id.as_bytes().ct_eq(login.browser.as_bytes()));
        if !cookies.browser_ids(request).any(is_starter) {
            return Err(refused("missing login cookie"));
        }
        if let Some(error) = parameter("error") {
            if error == "invalid_scope" {
                sessions.logins.lock().invalid_scopes += 1;
            }
            return Err(refused(&format!(
                "the provider reported {}",
                quoted(&error)
            )));
        }
        // RFC 9207.
        let metadata = sessions.provider.metadata().await?;
        if parameter("iss").is_some_and(|issuer| issuer != metadata.issuer) {
            return Err(refused("issuer not allowed"));
        }
        let code = parameter("code").ok_or_else(|| refused("missing code"))?;
        let session = Box::pin(sessions.create(&login, &code, site(request))).await;
        sessions.count_login(session.as_ref().err());
        let session = session?;
        request.log().user = session
            .claims
            .get("sub")
            .and_then(|it| it.as_str())
            .map(Into::into);
        Ok(with_cookies(back, self.session_cookies(&session)))
    }

    pub(super) async fn logout(&self, session: Option<(SessionId, UserId)>) -> Box<Reply> {
        let Self {
            sessions,
            cookies,
            request,
        } = *self;
        let initiator = request.headers().get("sec-fetch-site");
        if initiator.is_some_and(|it| it != "same-origin" && it != "none")
            || request.headers().contains_key("sec-purpose")
            || !matches!(*request.method(), Method::GET | Method::POST)
        {
            let rule = "a logout needs a link or a form on this site";
            return Reply::reject(StatusCode::FORBIDDEN, Flag::Denied, rule, rule);
        }
        if query_parameter(request, "everywhere").is_some_and(|it| it != "false") {
            // The other sessions would continue, so this must not look like a success.
            let Some((_, user)) = session else {
                return login_required(request, "a logout everywhere needs a session".into());
            };
            sessions.realm.end_user(user).await;
        }
        let stored = match session {
            Some((id, _)) => sessions.realm.end(id).await,
            None => None,
        };
        let hint = stored.and_then(|it| sessions.keys.open::<Stored>(it.as_bytes())?.logout_hint);
        let after = sessions
            .settings
            .post_logout_url
            .as_ref()
            .map(ToString::to_string);
        let mut fields = vec![("client_id", sessions.settings.client_id.as_str())];
        fields.extend(hint.as_deref().map(|it| ("id_token_hint", it)));
        fields.extend(after.as_deref().map(|it| ("post_logout_redirect_uri", it)));
        let metadata = sessions.provider.metadata().await.ok();
        let at_provider =
            metadata.and_then(|it| Some(with_query(it.end_session_endpoint.as_ref()?, &fields)));
        let mut reply = match at_provider.or(after) {
            Some(url) => redirect(&url, "logout".into()),
            None => Reply::reject(StatusCode::OK, Flag::Denied, "logout", "signed out"),
        };
        reply.flag = None;
        with_cookies(reply, cookies.clear(request))
    }

    pub(super) fn session_cookies(&self, session: &Session) -> Vec<HeaderValue> {
        let seconds = session.id.expires().saturating_sub(now());
        self.cookies
            .set_session(&self.sessions.keys.seal(session), seconds)
    }
}

/// Never a redirect, which would loop if the cause lasts.
pub(super) fn failure_reply(failure: &Failure) -> Box<Reply> {
    let mut reply = match failure {
        Failure::Unavailable(_) => unavailable(""),
        Failure::Refused(_) | Failure::BadGrant(_) => {
            Reply::reject(StatusCode::FORBIDDEN, Flag::Denied, "", "the login failed")
        }
    };
    reply.rule = failure.to_string().into();
    reply
}

fn login_required(request: &dyn Request, rule: String) -> Box<Reply> {
    let challenge = challenge("OIDC", &[("realm", request.host())]);
    unauthorized(rule, "login required", challenge)
}

fn query_parameter<'a>(request: &'a dyn Request, name: &str) -> Option<Cow<'a, str>> {
    let mut all = form_urlencoded::parse(request.query().trim_start_matches('?').as_bytes());
    all.find(|(other, _)| other == name).map(|(_, value)| value)
}

/// The scheme and the host without its port, which cookies ignore.
pub(super) fn site(request: &dyn Request) -> String {
    let mut site = origin(request);
    if let Some(colon) = site
        .rfind(':')
        .filter(|at| site[at + 1..].parse::<u16>().is_ok())
    {
        site.truncate(colon);
    }
    site
}

fn origin(request: &dyn Request) -> String {
    let mut origin = [request.scheme(), "://", request.host()].concat();
    origin.make_ascii_lowercase();
    origin
}

/// Browsers send `Sec-Fetch-Mode` only over HTTPS. A redirect would silently drop a form's body.
fn is_navigation(request: &dyn Request) -> bool {
    let headers = request.headers();
    let is_page = match headers.get("sec-fetch-mode") {
        Some(mode) if mode != "same-origin" => mode == "navigate",
        // A navigation that a service worker passes on can have the mode `same-origin`.
        _ => list_items(headers, &header::ACCEPT).any(|it| it.starts_with(b"text/html")),
    };
    is_page && request.method() == Method::GET
}

fn redirect(url: &str, rule: String) -> Box<Reply> {
    let mut reply = Reply::new(StatusCode::SEE_OTHER);
    let url = HeaderValue::try_from(utf8_percent_encode(url, CONTROLS).to_string());
    reply
        .headers
        .insert(Token::Location, url.expect("it is printable ASCII"));
    reply.rule = rule.into();
    reply
}

fn with_cookies(
    mut reply: Box<Reply>,
    cookies: impl IntoIterator<Item = HeaderValue>,
) -> Box<Reply> {
    for cookie in cookies {
        reply.headers.append(Token::SetCookie, cookie);
    }
    reply
}
