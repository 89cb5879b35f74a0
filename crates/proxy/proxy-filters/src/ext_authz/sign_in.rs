//! Redirects a browser to the sign-in page, with the page to return to.

use http::{HeaderValue, Method, StatusCode};
use http_head::{HeaderList, Token};
use proxy_config::filter::ext_authz::SignIn;

use super::query::escape_value;
use crate::api::reply::{Flag, Reply};
use crate::api::request::Request;

/// The reply in place of a 401 with the headers `denial`. `None` for a write that is no browser's
/// navigation: its client would follow the redirect, and take the page's 200 for success.
pub(super) fn redirect(
    page: &SignIn,
    request: &dyn Request,
    denial: &HeaderList,
) -> Option<Box<Reply>> {
    let mode = request.headers().get("sec-fetch-mode");
    let is_navigation = mode.is_some_and(|mode| mode == "navigate");
    if !is_navigation && !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }
    let location = match denial.get(Token::Location) {
        Some(own) if page.follows_location && !own.is_empty() => own.to_http(),
        _ => with_return_page(page, request)?,
    };
    let mut reply = Reply::new(StatusCode::FOUND);
    let headers = &mut reply.headers;
    headers.insert(Token::Location, location);
    headers.insert(Token::CacheControl, HeaderValue::from_static("no-store"));
    // The service may be clearing an expired session.
    for cookie in denial.get_all(Token::SetCookie) {
        headers.append(Token::SetCookie, cookie);
    }
    reply.flag = Some(Flag::DeniedExternally);
    reply.rule = "denied with status 401, and redirected to sign_in".into();
    Some(reply)
}

fn with_return_page(page: &SignIn, request: &dyn Request) -> Option<HeaderValue> {
    let prefix = page.location_prefix.as_deref()?;
    let (path, query) = (request.forwarded_path(), request.query());
    let back = match prefix.starts_with('/') && !page.returns_absolute {
        // To a browser, `//other.test` and `/\other.test` are other sites.
        true => format!("/{}{query}", path.trim_start_matches(['/', '\\'])),
        false => format!("{}://{}{path}{query}", request.scheme(), request.host()),
    };
    HeaderValue::try_from(format!("{prefix}{}", escape_value(&back)).into_bytes()).ok()
}
