//! Sends the ACME library's requests with the proxy's HTTP client.
//!
//! Error responses are classified here, because the library drops their `Retry-After` header.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::{RETRY_AFTER, USER_AGENT};
use http::uri::Scheme;
use http::{HeaderMap, Method, Request};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient, Problem};
use proxy_client::{Client, Limits, Response};

use crate::error::{Error, ErrorKind, problem_type};

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(20),
    body_bytes_max: 64 << 10,
};
/// step-ca validates a challenge before it responds, and waits 30 s for an unreachable host.
const POST_TIMEOUT: Duration = Duration::from_secs(45);
/// How much of an error page is quoted.
const EXCERPT_BYTES_MAX: usize = 200;
/// The longest `Retry-After` that is honoured. Public CAs count their limits over a week.
pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The longest pause between two polls of an order.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) struct Transport {
    client: Client,
    /// The directory is on HTTPS, so every URL that it leads to must be.
    requires_https: bool,
    /// The `Retry-After` of the last successful response.
    poll_seconds: Arc<AtomicU64>,
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let transport = self.clone();
        Box::pin(async move {
            let response = transport.send(request).await;
            response.map_err(|error| instant_acme::Error::Other(Box::new(error)))
        })
    }
}

impl Transport {
    pub(crate) fn new(client: Client, directory: &str) -> Self {
        Self {
            client,
            requires_https: !directory.starts_with("http://"),
            poll_seconds: Arc::default(),
        }
    }

    /// How long the last response asked to wait before the next poll.
    pub(crate) fn poll_interval(&self) -> Duration {
        Duration::from_secs(self.poll_seconds.load(Ordering::Relaxed)).min(POLL_INTERVAL_MAX)
    }

    /// Fetches a resource that needs no account.
    pub(crate) async fn get(&self, url: &str) -> Result<Response, Error> {
        let request = Request::get(url)
            .body(BodyWrapper::default())
            .map_err(|_| {
                Error::new(
                    ErrorKind::Rejected,
                    format!("the CA returned the invalid URL {url}"),
                )
            })?;
        Box::pin(self.exchange(request)).await
    }

    async fn exchange(&self, request: Request<BodyWrapper<Bytes>>) -> Result<Response, Error> {
        let (mut head, body) = request.into_parts();
        let url = head.uri.clone();
        if self.requires_https && url.scheme() != Some(&Scheme::HTTPS) {
            let text = format!("the CA returned the URL {url}, which is not HTTPS");
            return Err(Error::new(ErrorKind::Rejected, text));
        }
        // The client adds Skein's name in place of the library's.
        head.headers.remove(USER_AGENT);
        let mut limits = LIMITS;
        if head.method == Method::POST {
            limits.timeout = POST_TIMEOUT;
        }
        let Ok(body) = body.collect().await;
        let request = Request::from_parts(head, body.to_bytes());
        let response = self.client.send(request, limits).await.map_err(|error| {
            let text = format!("no response from {url}: {error}");
            Error::new(ErrorKind::Unavailable, text)
        })?;
        check_status(&response, SystemTime::now())?;
        Ok(response)
    }

    async fn send(&self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let mut response = self.exchange(request).await?;
        let interval = retry_after(&response.headers, SystemTime::now()).unwrap_or_default();
        self.poll_seconds
            .store(interval.as_secs(), Ordering::Relaxed);
        // The library adds this header to the clock without a check for overflow.
        response.headers.remove(RETRY_AFTER);
        let mut converted = http::Response::new(Full::new(response.body));
        *converted.status_mut() = response.status;
        *converted.headers_mut() = response.headers;
        Ok(converted.into())
    }
}

/// Fails for an error response, except a bad nonce, which the library retries.
pub(crate) fn check_status(response: &Response, now: SystemTime) -> Result<(), Error> {
    let status = response.status;
    if status.is_success() {
        return Ok(());
    }
    let problem = serde_json::from_slice::<Problem>(&response.body).ok();
    let error = match problem.filter(|problem| problem.r#type.is_some()) {
        Some(problem) if problem_type(&problem) == "badNonce" => return Ok(()),
        Some(problem) => Error::from_problem(&problem),
        None => {
            let excerpt = &response.body[..response.body.len().min(EXCERPT_BYTES_MAX)];
            let excerpt = String::from_utf8_lossy(excerpt);
            let text = format!("the CA responded with HTTP {status}: {}", excerpt.trim());
            Error::new(ErrorKind::Rejected, text.trim_end_matches(": "))
        }
    };
    Err(error
        .with_status(status)
        .with_retry_after(retry_after(&response.headers, now)))
}

/// Parses both forms of `Retry-After` (RFC 9110, 10.2.3).
pub(crate) fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let delay = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let date = httpdate::parse_http_date(text).ok()?;
            date.duration_since(now).unwrap_or_default()
        }
    };
    Some(delay.min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;

    fn check(status: u16, retry_after: &str, body: &str) -> Result<(), Error> {
        let response = Response {
            status: StatusCode::from_u16(status).unwrap(),
            headers: HeaderMap::from_iter([(RETRY_AFTER, retry_after.parse().unwrap())]),
            body: Bytes::copy_from_slice(body.as_bytes()),
            ..Response::default()
        };
        check_status(&response, SystemTime::UNIX_EPOCH)
    }

    fn problem(kind: &str, detail: &str) -> String {
        format!(r#"{{"type": "urn:ietf:params:acme:error:{kind}", "detail": "{detail}"}}"#)
    }

    #[test]
    fn classifies_error_responses() {
        let cases = [
            (429, problem("rateLimited", "x"), ErrorKind::RateLimited),
            (429, "slow down".into(), ErrorKind::RateLimited),
            (500, problem("serverInternal", "x"), ErrorKind::Unavailable),
            (502, "<html>".into(), ErrorKind::Unavailable),
            (
                400,
                problem("accountDoesNotExist", "x"),
                ErrorKind::Unauthorized,
            ),
            (400, problem("rejectedIdentifier", "x"), ErrorKind::Rejected),
            (301, String::new(), ErrorKind::Rejected),
        ];
        for (status, body, kind) in cases {
            assert_eq!(check(status, "", &body).unwrap_err().kind(), kind, "{body}");
        }
        let page = check(403, "", "blocked by policy\n").unwrap_err();
        assert!(page.to_string().ends_with("Forbidden: blocked by policy"));
        assert_eq!(check(400, "", &problem("badNonce", "x")), Ok(()));
    }

    #[test]
    fn reads_and_bounds_retry_after() {
        let delay = |text| check(429, text, "").unwrap_err().retry_after();
        assert_eq!(delay("120"), Some(Duration::from_secs(120)));
        let date = "Thu, 01 Jan 1970 01:00:00 GMT";
        assert_eq!(delay(date), Some(Duration::from_secs(3600)));
        assert_eq!(delay("18446744073709551615"), Some(RETRY_AFTER_MAX));
        assert_eq!(delay("soon"), None);
    }

    #[test]
    fn the_text_of_the_ca_becomes_one_short_line() {
        let detail = format!(r"a\n\u001b[31m{}", "b".repeat(5000));
        let text = check(403, "", &problem("caa", &detail))
            .unwrap_err()
            .to_string();
        assert!(
            text.starts_with("the CA rejected the request: a  [31mb"),
            "{text}"
        );
        assert_eq!(text.len(), 600);
    }
}
