//! The forward proxy for `https` URLs: its settings, and the `CONNECT` tunnel (RFC 9110, 9.3.6).
//!
//! Like the system's CAs and resolver, it belongs to the machine, so all clients share it. `http`
//! URLs never use it: a proxy could read, cache or replace a key set or an authorization decision.

use std::sync::OnceLock;
use std::{fmt, io};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::StatusCode;
use http::uri::Authority;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::message::USER_AGENT;
use crate::no_proxy::NoProxy;

/// The limits of the response to `CONNECT`.
const HEAD_BYTES_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 100;

static INSTALLED: OnceLock<HttpsProxy> = OnceLock::new();

/// A forward proxy. It is displayed without its credentials.
pub struct HttpsProxy {
    /// An IPv6 address is in brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// For the scheme `Basic`, in base64.
    credentials: Option<String>,
    exempt: NoProxy,
}

/// Why a proxy's URL is invalid. It never quotes the URL, which may have a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProxyUrlError {
    /// SOCKS, or TLS to the proxy itself.
    #[error("only http:// proxies are supported; they tunnel HTTPS with CONNECT")]
    Scheme,
    /// Anything else.
    #[error("the URL is invalid; write http://[USER:PASSWORD@]HOST:PORT")]
    Malformed,
}

impl HttpsProxy {
    /// Parses `[http://][USER:PASSWORD@]HOST[:PORT]`.
    ///
    /// # Errors
    /// [`ProxyUrlError`].
    pub fn new(url: &str, exempt: NoProxy) -> Result<Self, ProxyUrlError> {
        let url = url.trim();
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        if !scheme.eq_ignore_ascii_case("http") {
            return Err(ProxyUrlError::Scheme);
        }
        // At the last `@`, because passwords are often not percent-encoded.
        let (user, address) = rest.rsplit_once('@').unwrap_or(("", rest));
        let address = address.trim_end_matches('/');
        let authority: Authority = address.parse().map_err(|_| ProxyUrlError::Malformed)?;
        let host = authority.host();
        let port = match authority.port_u16() {
            Some(port @ 1..) if !host.is_empty() => port,
            None if host == address => 80,
            _ => return Err(ProxyUrlError::Malformed),
        };
        let credentials = (!user.is_empty()).then(|| {
            let colon = (!user.contains(':')).then_some(b':');
            BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(user).chain(colon)))
        });
        Ok(Self {
            host: host.to_owned(),
            port,
            credentials,
            exempt,
        })
    }

    /// Makes this the proxy of the process. Only the first call has an effect.
    pub fn install(self) {
        INSTALLED.get_or_init(|| {
            tracing::info!(proxy = %self, "calls to https URLs use a proxy");
            self
        });
    }

    /// The proxy for a new connection to an `https` server.
    pub(crate) fn select(host: &str, port: u16) -> Option<&'static Self> {
        INSTALLED
            .get()
            .filter(|proxy| !proxy.exempt.matches(host, port))
    }

    /// Turns a connection to the proxy into one to `target`, which is `HOST:PORT`.
    pub(crate) async fn tunnel(&self, socket: &mut TcpStream, target: &str) -> io::Result<()> {
        let mut request =
            format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: {USER_AGENT}\r\n");
        if let Some(credentials) = &self.credentials {
            request += &format!("Proxy-Authorization: Basic {credentials}\r\n");
        }
        request += "\r\n";
        socket.write_all(request.as_bytes()).await?;
        // In TLS the client sends first, so this reads nothing of the server's.
        let mut response = Vec::with_capacity(1024);
        while !is_established(&response)? {
            if socket.read_buf(&mut response).await? == 0 {
                return Err(io::Error::other("the proxy closed the connection"));
            }
        }
        Ok(())
    }
}

/// Parses the response to `CONNECT`; false if it is incomplete. An error has none of the proxy's
/// text, because error pages repeat the request with its credentials.
pub(crate) fn is_established(bytes: &[u8]) -> io::Result<bool> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let parsed = response.parse(bytes);
    let status = response.code.and_then(|it| StatusCode::from_u16(it).ok());
    if let Some(status) = status.filter(|status| !status.is_success()) {
        let remedy = match status.as_u16() {
            401 | 407 => "check the user and password in its URL",
            _ => "check its log, or add the host to NO_PROXY or to `skein node --no-proxy`",
        };
        return Err(io::Error::other(format!(
            "the proxy responded with {status}; {remedy}"
        )));
    }
    match parsed {
        Ok(httparse::Status::Complete(_)) if status.is_some() => Ok(true),
        Ok(httparse::Status::Partial) if bytes.len() < HEAD_BYTES_MAX => Ok(false),
        _ => Err(io::Error::other("the proxy's response is not valid HTTP")),
    }
}

impl fmt::Display for HttpsProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl fmt::Debug for HttpsProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HttpsProxy({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_urls_as_people_write_them() {
        let parse = |url| HttpsProxy::new(url, NoProxy::default());
        for (url, address, credentials) in [
            ("proxy.test:3128", "proxy.test:3128", None),
            ("HTTP://proxy.test/\r\n", "proxy.test:80", None),
            ("http://ann@[::1]:1", "[::1]:1", Some("ann:")),
            ("http://a%5Cb:p@s/s#%21@p:1/", "p:1", Some("a\\b:p@s/s#!")),
        ] {
            let proxy = parse(url).unwrap();
            assert_eq!(format!("{proxy:?}"), format!("HttpsProxy({address})"));
            assert_eq!(
                proxy.credentials,
                credentials.map(|it| BASE64_STANDARD.encode(it))
            );
        }
        assert_eq!(parse("socks5://p:1").unwrap_err(), ProxyUrlError::Scheme);
        for url in ["", ":1", "p:0", "p:65536", "ann:secret", "p:1/proxy.pac"] {
            assert_eq!(parse(url).unwrap_err(), ProxyUrlError::Malformed, "{url}");
        }
    }

    #[test]
    fn only_a_complete_success_establishes_the_tunnel() {
        let success = b"HTTP/1.0 200 Connection established\r\nVia: p\r\n\r\n";
        for length in 0..=success.len() {
            assert_eq!(
                is_established(&success[..length]).unwrap(),
                length == success.len()
            );
        }
        let endless = format!("HTTP/1.1 200 OK\r\na: {}", "a".repeat(HEAD_BYTES_MAX));
        for (response, expected) in [
            ("HTTP/1.1 407 secret\r\n\r\nsecret", "user and password"),
            ("SSH-2.0\r\n", "not valid HTTP"),
            (&endless, "not valid HTTP"),
        ] {
            let error = is_established(response.as_bytes()).unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
