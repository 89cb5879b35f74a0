//! The records of managed certificates. Times are seconds since the Unix epoch.
//!
//! | key below `certificates/` | value | secret | sent to agents |
//! |---|---|---|---|
//! | `issued/ISSUER/HOST` | [`Issued`] | its key | if a listener there serves it |
//! | `challenges/ISSUER/HOST` | [`proxy_acme::Challenge`] | | yes |
//! | `orders/ISSUER/HOST` | [`OrderState`] | the next certificate's key | no |
//! | `accounts/ISSUER[/KEY_ID]` | [`AccountState`] | its credentials | no |
//! | `registrations/ISSUER[/KEY_ID]` | [`AccountState`] | the next account's key | no |
//! | `pauses/ISSUER` | [`Pause`] | | no |
//! | `internal-root` | [`proxy_acme::InternalRoot`] | its key | no |

use std::time::{SystemTime, UNIX_EPOCH};

use node_trust::records::{Record, RecordSet};
use proxy_acme::Certificate;
use proxy_config::compiled::{CertificateId, ChallengeType, CompiledConfig};
use proxy_dns::txt::TxtRecord;
use serde::{Deserialize, Serialize};

/// The prefix of all these records.
pub const PREFIX: &str = "certificates/";
pub(super) const ISSUED: Table = Table("certificates/issued/");
pub(super) const CHALLENGES: Table = Table("certificates/challenges/");
pub(super) const ORDERS: Table = Table("certificates/orders/");
pub(super) const ACCOUNTS_PREFIX: &str = "certificates/accounts/";
pub(super) const REGISTRATIONS_PREFIX: &str = "certificates/registrations/";
pub(super) const PAUSES_PREFIX: &str = "certificates/pauses/";
pub(super) const INTERNAL_ROOT: &str = "certificates/internal-root";

/// Whether a node that runs `config` needs the record `key`. Every node needs every challenge,
/// because the CA may reach a node that only has a listener on port 80.
///
/// A certificate from another ACME CA is needed until the record that replaces it `exists`.
pub fn is_needed_by(key: &str, config: &CompiledConfig, exists: impl Fn(&str) -> bool) -> bool {
    let Some((issuer, host)) = ISSUED.split(key) else {
        return CHALLENGES.split(key).is_some();
    };
    let mut listeners = config.listeners.values();
    listeners.any(|listener| {
        let Some(own) = listener.issuer() else {
            return false;
        };
        let replacement = || {
            ISSUED.key(&CertificateId {
                issuer: own.id.clone(),
                host: host.into(),
            })
        };
        listener.needs_certificate(&own.id, host)
            && (*own.id == *issuer || (own.can_fall_back_to(issuer) && !exists(&replacement())))
    })
}

/// A prefix with one record per certificate.
#[derive(Clone, Copy)]
pub(super) struct Table(&'static str);

impl Table {
    pub(super) fn key(self, id: &CertificateId) -> String {
        format!("{}{}/{}", self.0, id.issuer, id.host)
    }

    pub(super) fn get<'a>(self, set: &'a RecordSet, id: &CertificateId) -> Option<&'a Record> {
        set.get(&self.key(id))
    }

    pub(super) fn iter(self, set: &RecordSet) -> impl Iterator<Item = (CertificateId, &Record)> {
        set.iter().filter_map(move |(key, record)| {
            let (issuer, host) = self.split(key)?;
            let (issuer, host) = (issuer.into(), host.into());
            Some((CertificateId { issuer, host }, record))
        })
    }

    /// The issuer and the host in `key`.
    pub(super) fn split(self, key: &str) -> Option<(&str, &str)> {
        key.strip_prefix(self.0)?.split_once('/')
    }
}

/// The certificate that nodes serve for a host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Issued {
    pub(super) certificate: Certificate,
    pub(super) renew_at: u64,
    /// The challenge type that succeeded, which the renewal tries first.
    pub(super) challenge: Option<ChallengeType>,
    /// The name of the internal root that signed it.
    pub(super) root: Option<String>,
    /// Skein 0.3 omits this and the following fields.
    #[serde(default)]
    pub(super) obtained_at: u64,
    /// Renewal information does not move `renew_at` before this time.
    #[serde(default)]
    pub(super) keep_until: u64,
    /// It is the certificate of a wildcard that covers the host. Nodes of every version serve a copy
    /// like the host's own, so it also bridges the time from the wildcard's removal to an order.
    #[serde(default)]
    pub(super) is_copy: bool,
}

/// The progress towards a new certificate. It exists from the first attempt, or from a request to
/// renew, until the certificate is stored.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct OrderState {
    /// The random number of the attempt in flight. Only that attempt may write, which fences off a
    /// deposed leader.
    pub(super) attempt: Option<u32>,
    /// The ACME order to resume.
    pub(super) url: Option<String>,
    /// More about that order. Skein 0.2 omits it.
    pub(super) progress: OrderProgress,
    /// The record of a DNS-01 challenge that may have been added, and has not been removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) txt_record: Option<TxtRecord>,
    /// `skein cert renew` is waiting for the next attempt.
    pub(super) is_requested: bool,
    /// The number of consecutive failed attempts.
    pub(super) failures: u32,
    pub(super) last_error: String,
    /// When the last attempt failed. Skein 0.4 omits it.
    pub(super) failed_at: u64,
    /// No attempt starts before this time.
    pub(super) retry_at: u64,
    /// The CA imposed `retry_at`, so it holds even if the config changes.
    pub(super) is_rate_limited: bool,
    /// The challenge type that failed last, which the next attempt tries last.
    pub(super) failed_challenge: Option<ChallengeType>,
    /// A checksum of the issuer's settings during the last attempt.
    pub(super) settings: u32,
}

/// What decides whether an ACME order is still worth resuming.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct OrderProgress {
    /// The thumbprint of the account that it belongs to.
    pub(super) account: Option<String>,
    /// From this time on, the CA may have issued a certificate for the record's key.
    pub(super) finalized_at: Option<u64>,
    /// The attempts in which the CA was reachable, and yet did not complete the order.
    pub(super) failures: u32,
}

/// The rate limits that an issuer has returned since it last accepted an order.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Pause {
    /// No account or order is requested before this time.
    pub(super) until: u64,
    /// Repeated refusals of one host count once.
    pub(super) refusals: u32,
    pub(super) last_host: String,
    pub(super) last_error: String,
}

impl Pause {
    pub(super) fn key(issuer: &str) -> String {
        format!("{PAUSES_PREFIX}{issuer}")
    }
}

/// What the CA knows about an ACME account.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AccountState {
    pub(super) email: Option<Box<str>>,
}

/// The current time.
pub(super) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_that_0_2_stored_is_read() {
        let stored = r#"{"attempt": null, "url": "https://ca.test/1", "failures": 2, "last_error": "",
            "retry_at": 9, "is_rate_limited": false, "failed_challenge": null, "settings": 1}"#;
        let order: OrderState = serde_json::from_str(stored).unwrap();
        assert!(order.url.is_some() && !order.is_requested);
        assert_eq!((order.failures, order.progress.failures), (2, 0));
    }

    #[test]
    fn a_node_without_listeners_needs_only_challenges() {
        let id = CertificateId {
            issuer: "internal".into(),
            host: "a.test".into(),
        };
        let config = CompiledConfig::default();
        assert!(is_needed_by(&CHALLENGES.key(&id), &config, |_| false));
        let account = format!("{ACCOUNTS_PREFIX}ca");
        for key in [&ISSUED.key(&id), &ORDERS.key(&id), &account, INTERNAL_ROOT] {
            assert!(!is_needed_by(key, &config, |_| false), "{key}");
        }
    }
}
