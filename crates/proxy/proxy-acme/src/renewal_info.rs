//! Renewal information (RFC 9773): when the CA wants a certificate to be replaced.
//!
//! The library's own call needs an account, and `Retry-After`, which the transport hides from it.

use std::time::{Duration, SystemTime};

use chrono::DateTime;
use serde_json::Value;

use crate::account::Directory;
use crate::certificate::{Certificate, Validity, identifier};
use crate::error::{Error, ErrorKind};
use crate::transport::{Transport, retry_after};

/// Fetches the renewal information of one CA.
pub struct RenewalInfoClient {
    /// `None` if the CA offers none.
    url: Option<String>,
    transport: Transport,
}

/// The window in which to renew a certificate.
#[derive(Debug)]
pub struct RenewalInfo {
    start: u64,
    end: u64,
    /// A page with the CA's reason.
    pub explanation_url: Option<String>,
    /// How long the CA asks to wait before the next request.
    pub retry_after: Option<Duration>,
}

impl RenewalInfoClient {
    /// Fetches the directory.
    ///
    /// # Errors
    /// The CA is unavailable, or its response is malformed.
    pub async fn new(directory: Directory) -> Result<Self, Error> {
        let Directory { url, transport } = directory;
        let body = transport.get(&url).await?.body;
        let fields: Value = serde_json::from_slice(&body).map_err(|_| malformed("directory"))?;
        let url = fields["renewalInfo"]
            .as_str()
            .map(|it| it.trim_end_matches('/').to_owned());
        Ok(Self { url, transport })
    }

    /// `None` if the CA offers no renewal information.
    ///
    /// # Errors
    /// The CA is unavailable or refuses, or its response is malformed.
    pub async fn get(&self, certificate: &Certificate) -> Result<Option<RenewalInfo>, Error> {
        let (Some(url), Some(id)) = (&self.url, identifier(&certificate.chain)) else {
            return Ok(None);
        };
        let response = self.transport.get(&format!("{url}/{id}")).await?;
        let mut info =
            RenewalInfo::parse(&response.body).ok_or_else(|| malformed("renewal window"))?;
        info.retry_after = retry_after(&response.headers, SystemTime::now());
        Ok(Some(info))
    }
}

impl RenewalInfo {
    /// When to renew. `planned` stays if it is in the window, so asking again changes nothing.
    /// Whatever the window, the time is not before `earliest`, and leaves a tenth of the validity
    /// for retries. `jitter` is a random number from 0 to 1.
    pub fn renewal_time(
        &self,
        validity: Validity,
        planned: u64,
        earliest: u64,
        jitter: f64,
    ) -> u64 {
        let latest =
            validity.not_after - validity.not_after.saturating_sub(validity.not_before) / 10;
        let [start, end] = [self.start, self.end].map(|time| time.min(latest).max(earliest));
        match (start..=end).contains(&planned) {
            true => planned,
            false => start + ((end - start) as f64 * jitter) as u64,
        }
    }

    pub(crate) fn parse(body: &[u8]) -> Option<Self> {
        let fields: Value = serde_json::from_slice(body).ok()?;
        let time = |name: &str| {
            DateTime::parse_from_rfc3339(fields["suggestedWindow"][name].as_str()?).ok()
        };
        let (start, end) = (time("start")?, time("end")?);
        (start < end).then(|| Self {
            start: u64::try_from(start.timestamp()).unwrap_or(0),
            end: u64::try_from(end.timestamp()).unwrap_or(0),
            explanation_url: fields["explanationURL"].as_str().map(str::to_owned),
            retry_after: None,
        })
    }
}

fn malformed(what: &str) -> Error {
    Error::new(ErrorKind::Rejected, format!("the CA's {what} is malformed"))
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_window_must_end_after_it_starts() {
        let parse = |end: &str| {
            let body = serde_json::json!({"suggestedWindow": {"start": "1970-01-01T00:01:00Z", "end": end}});
            RenewalInfo::parse(body.to_string().as_bytes()).map(|it| (it.start, it.end))
        };
        assert_eq!(parse("1970-01-01T01:02:00.5+01:00"), Some((60, 120)));
        assert_eq!(parse("1970-01-01T00:01:00Z"), None);
        assert_eq!(parse("soon"), None);
    }

    #[test]
    fn the_renewal_time_follows_the_window_within_bounds_and_is_stable() {
        let mut random = rand::rngs::StdRng::seed_from_u64(9773);
        let validity = Validity {
            not_before: 0,
            not_after: 1000,
        };
        for _ in 0..2000 {
            let start = random.random_range(0..1200u64);
            let end = start + random.random_range(0..400u64);
            let info = RenewalInfo {
                start,
                end,
                explanation_url: None,
                retry_after: None,
            };
            let time = info.renewal_time(validity, 650, 100, random.random());
            assert!((100..=900).contains(&time));
            assert!((start..=end).contains(&time) || end < 100 || start > 900);
            assert_eq!(
                info.renewal_time(validity, time, 100, random.random()),
                time
            );
        }
    }
}
