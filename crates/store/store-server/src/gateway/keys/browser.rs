//! Refuses the requests of web pages, which would have their visitor's access to the store.
//!
//! `Sec-Fetch-Mode` proves nothing, because Node's `fetch` sends it too.

use std::net::IpAddr;

use http::uri::Authority;
use http::{HeaderMap, Uri, header};
use tonic::Status;

/// Checks a request that has arrived without TLS.
///
/// # Errors
/// `PermissionDenied` if a web page may have sent it.
pub fn check_browser(headers: &HeaderMap, uri: &Uri) -> Result<(), Status> {
    check(headers, uri, |_| false)
}

/// A page whose own name resolves to this port (DNS rebinding) reads it without an `Origin`. With
/// TLS, the certificate prevents that. Browsers always send a host.
pub(super) fn check(
    headers: &HeaderMap,
    uri: &Uri,
    is_own_name: impl Fn(&str) -> bool,
) -> Result<(), Status> {
    check_origin(headers)?;
    let is_trusted = |authority: &Authority| {
        let host = authority.host();
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || host.eq_ignore_ascii_case("localhost")
            || is_own_name(host)
    };
    let mut hosts = headers.get_all(header::HOST).into_iter();
    if uri.authority().is_none_or(is_trusted)
        && hosts.all(|host| Authority::try_from(host.as_bytes()).is_ok_and(|it| is_trusted(&it)))
    {
        return Ok(());
    }
    Err(Status::permission_denied(
        "skein: without TLS, the name in `Host` could belong to a web page; use an IP address or \
         `localhost` in the URL",
    ))
}

pub(super) fn check_origin(headers: &HeaderMap) -> Result<(), Status> {
    // `none` is a URL that the user has typed.
    let is_from_page = headers.get("sec-fetch-site").is_some_and(|it| it != "none");
    if is_from_page || headers.contains_key(header::ORIGIN) {
        return Err(Status::permission_denied(
            "skein: a web page may not use keys; send the request from a program, without `Origin` \
             and `Sec-Fetch-Site`",
        ));
    }
    Ok(())
}
