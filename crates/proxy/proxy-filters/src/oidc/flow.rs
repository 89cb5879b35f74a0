//! The replies that take a browser through a login and a logout.

use std::borrow::Cow;
use std::sync::Arc;

use http::{HeaderValue, Method, StatusCode, header};
use http_head::Token;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use proxy_config::filter::oidc::ProviderLogout;
use subtle::ConstantTimeEq;

use super::cookies::Cookies;
use super::failure::{Failure, is_about_the_client};
use super::provider::with_query;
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
/// A longer one travels in a cookie, because providers limit the length of their URLs.
const STATE_TARGET_BYTES_MAX: usize = 400;
const NOT_IN_LINKS: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>');

/// One request's step of the flow.
pub(super) struct Flow<'a> {
    pub(super) sessions: &'a Arc<Sessions>,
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
        let is_long = is_usable && target.len() > STATE_TARGET_BYTES_MAX;
        let mut new_cookies = match is_long {
            true => cookies.set_target(request, &target, LOGIN_SECONDS),
            false => Vec::new(),
        };
        let login = Login {
            browser: cookies.browser_id(request),
            verifier: random_text(),
            origin: origin(request),
            long_target: is_long.then(|| digest(&target)),
            target: if is_usable && !is_long {
                target
            } else {
                "/".into()
            },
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
        new_cookies.extend(cookies.set_browser_id(&login.browser, LOGIN_SECONDS));
        Ok(with_cookies(reply, new_cookies))
    }

    pub(super) async fn callback(&self, is_signed_in: bool) -> Box<Reply> {
        let Self {
            sessions,
            cookies,
            request,
        } = *self;
        let login = query_parameter(request, "state")
            .and_then(|it| sessions.keys.open::<Login>(it.as_bytes()));
        let Some(login) = login.filter(|it| it.origin == origin(request)) else {
            return failure_reply(&Failure::Refused("invalid state".into()), "/");
        };
        let long_target = login.long_target.as_deref();
        let target = long_target.and_then(|id| cookies.target(request, id));
        // With the origin in front, a path such as `//other.test` stays on this site.
        let page = format!(
            "{}{}",
            login.origin,
            target.as_ref().unwrap_or(&login.target)
        );
        let back = with_cookies(
            redirect(&page, "login".into()),
            long_target.and_then(|id| cookies.clear_target(id)),
        );
        // Another tab was faster, the user went back, or the login must start again.
        if is_signed_in || login.expires <= now() {
            return back;
        }
        match self.finish(&login).await {
            Ok(session) => with_cookies(back, self.session_cookies(&session)),
            Err(failure) => failure_reply(&failure, &page),
        }
    }

    async fn finish(&self, login: &Login) -> Result<Session, Failure> {
        let Self {
            sessions,
            cookies,
            request,
        } = *self;
        let refused = |rule: &str| Failure::Refused(rule.to_owned());
        let parameter = |name: &str| query_parameter(request, name);
        let is_starter = |id: &str| bool::from(id.as_bytes().ct_eq(login.browser.as_bytes()));
        if !cookies.browser_ids(request).any(is_starter) {
            return Err(refused("missing login cookie"));
        }
        if let Some(error) = parameter("error") {
            if error == "invalid_scope" {
                sessions.logins.lock().invalid_scopes += 1;
            }
            let mut text = format!("the provider reported {}", quoted(&error));
            text.extend(parameter("error_description").map(|it| format!(": {}", quoted(&it))));
            // Any client can write this URL, so it is only a hint at a broken set-up.
            if is_about_the_client(&error) || error.starts_with("invalid_") {
                let hint = refused(&format!("according to a browser, {text}"));
                sessions
                    .provider
                    .problems
                    .report("an OIDC login failed", &hint);
            }
            return Err(Failure::Refused(text));
        }
        // RFC 9207.
        let metadata = sessions.provider.metadata().await?;
        if parameter("iss").is_some_and(|issuer| issuer != metadata.issuer) {
            return Err(refused("issuer not allowed"));
        }
        let code = parameter("code").ok_or_else(|| refused("missing code"))?;
        let session = Box::pin(sessions.create(login, &code, site(request))).await;
        sessions.count_login(session.as_ref().err());
        let session = session?;
        request.log().user = session
            .claims
            .get("sub")
            .and_then(|it| it.as_str())
            .map(Into::into);
        Ok(session)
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
        let stored = stored.and_then(|it| sessions.keys.open::<Stored>(it.as_bytes()));
        let (token, hint) = stored.map_or((None, None), |it| (it.refresh_token, it.logout_hint));
        let settings = &sessions.settings;
        if let Some(token) = token.filter(|_| settings.provider_logout != ProviderLogout::None) {
            sessions.revoke(token).await;
        }
        let after = settings.post_logout_url.as_ref().map(ToString::to_string);
        let at_provider = self
            .end_session_url(hint.as_deref(), after.as_deref())
            .await;
        let mut reply = match at_provider.or(after) {
            Some(url) => redirect(&url, "logout".into()),
            None => Reply::reject(StatusCode::OK, Flag::Denied, "logout", "signed out"),
        };
        reply.flag = None;
        with_cookies(reply, cookies.clear(request))
    }

    async fn end_session_url(&self, hint: Option<&str>, after: Option<&str>) -> Option<String> {
        let (settings, provider) = (&self.sessions.settings, &self.sessions.provider);
        if settings.provider_logout != ProviderLogout::Full {
            return None;
        }
        let url = match &settings.endpoints.end_session {
            Some(url) if url.uri().query().is_some() => return Some(url.to_string()),
            Some(url) => url.to_string(),
            None => provider
                .metadata()
                .await
                .ok()?
                .end_session_endpoint
                .clone()?,
        };
        let mut fields = vec![("client_id", settings.client_id.as_str())];
        fields.extend(hint.map(|it| ("id_token_hint", it)));
        fields.extend(after.map(|it| ("post_logout_redirect_uri", it)));
        Some(with_query(&url, &fields))
    }

    pub(super) fn session_cookies(&self, session: &Session) -> Vec<HeaderValue> {
        let seconds = session.id.expires().saturating_sub(now());
        self.cookies
            .set_session(&self.sessions.keys.seal(session), seconds)
    }
}

/// Links to `page`, where a login starts again. A redirect would loop if the cause lasts.
pub(super) fn failure_reply(failure: &Failure, page: &str) -> Box<Reply> {
    let with_link = |flag: Flag, message: &str| {
        let link = utf8_percent_encode(page, NOT_IN_LINKS)
            .to_string()
            .replace('&', "&amp;");
        let body = format!(
            "<!doctype html><title>Login failed</title><p>{message} \
             <a rel=\"noreferrer\" href=\"{link}\">Sign in again</a>"
        );
        let mut reply = Reply::reject(StatusCode::FORBIDDEN, flag, "", &body);
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        reply.headers.insert(Token::ContentType, html);
        reply
    };
    let mut reply = match failure {
        Failure::Unavailable(_) => unavailable(""),
        Failure::Misconfigured(_) => with_link(
            Flag::Failed,
            "The login is not set up correctly. Contact the site's administrator.",
        ),
        Failure::Refused(_) => with_link(Flag::Denied, "The login failed."),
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
