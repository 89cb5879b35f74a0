//! `skein register`: registers an endpoint with a service while the command runs.
//!
//! The registration is a key bound to a lease. The endpoint's health is left to health checks.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::pin::pin;
use std::time::Duration;

use cli_base::client::options::duration;
use cli_base::client::outage;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::{Output, Report};
use lifecycle::Backoff;
use proxy_config::check_registration;
use serde::Serialize;
use store_api::etcdserverpb::PutRequest;
use store_client::outage::{is_full, retry};
use store_client::{Client, ClientError, Lease};

/// The pause between attempts while the store is full.
const FULL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));

/// Register a service endpoint for as long as this command runs
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein register web 10.0.0.7:8000     # Ctrl-C or SIGTERM deregisters it immediately
  skein register web 10.0.0.7:8000 --weight 2 --zone b --label version=v2 --ttl 30s

Every Cluster with `service: web` uses the endpoint. The registration is a key bound to a lease, so
it expires if this machine fails. Any etcd client can register an endpoint in the same way. While the
store is unavailable or full, the command keeps trying.")]
pub struct Register {
    /// Service name, as referenced by a Cluster's `service` field
    service: String,
    /// Address of the endpoint
    #[arg(value_name = "IP:PORT")]
    address: String,
    /// Unique id within the service [default: the address]
    #[arg(long)]
    id: Option<String>,
    /// Load-balancing weight
    #[arg(long, default_value_t = 1)]
    weight: u32,
    /// Zone of the endpoint
    #[arg(long)]
    zone: Option<String>,
    /// Priority level; 0 is the highest
    #[arg(long, default_value_t = 0)]
    priority: u32,
    /// Label for subset load balancing; repeatable
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Host name of the endpoint
    #[arg(long)]
    hostname: Option<String>,
    /// Lease TTL: how long the endpoint stays registered after this process dies or loses its
    /// connection
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = ttl)]
    ttl: Duration,
}

fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("expected NAME=VALUE, such as version=v2".to_owned()),
    }
}

fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = duration(text)?;
    if ttl < Duration::from_secs(1) || ttl.subsec_nanos() > 0 {
        return Err("expected whole seconds, such as 10s or 1m".to_owned());
    }
    Ok(ttl)
}

/// The JSON value of a registration.
#[derive(Debug, Serialize)]
struct Value<'a> {
    address: &'a str,
    #[serde(skip_serializing_if = "is_one")]
    weight: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<&'a str>,
    #[serde(skip_serializing_if = "is_zero")]
    priority: u32,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<&'a str, &'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hostname: Option<&'a str>,
}

// Serde calls it with a reference.
#[allow(clippy::trivially_copy_pass_by_ref)]
fn is_one(number: &u32) -> bool {
    *number == 1
}

#[allow(clippy::trivially_copy_pass_by_ref)]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Register {
    /// Builds and validates the registration's key and value.
    fn key_and_value(&self, namespace: Option<&str>) -> Result<(String, String), CommandError> {
        let namespace = namespace.unwrap_or(proxy_config::DEFAULT_NAMESPACE);
        let id = self.id.as_deref().unwrap_or(&self.address);
        let key = format!(
            "{}{namespace}/{}/{id}",
            model::ENDPOINT_PREFIX,
            self.service
        );
        let labels = self.labels.iter();
        let value = Value {
            address: &self.address,
            weight: self.weight,
            zone: self.zone.as_deref(),
            priority: self.priority,
            labels: labels.map(|(name, value)| (&**name, &**value)).collect(),
            hostname: self.hostname.as_deref(),
        };
        let value = serde_json::to_string(&value).map_err(|error| {
            CommandError::failed(format!("failed to encode the registration: {error}"))
        })?;
        match check_registration(key.as_bytes(), value.as_bytes()) {
            None => Ok((key, value)),
            Some(diagnostic) => Err(CommandError {
                diagnostics: vec![DiagnosticLine::from(&diagnostic)],
                ..CommandError::new(ErrorKind::Refused, "invalid endpoint; nothing was changed")
            }),
        }
    }
}

impl MeshCommand for Register {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (key, value) = self.key_and_value(session.namespace())?;
        let register = || put_with_lease(session.store(), &key, &value, self.ttl);
        let report_outage = outage::reporter(session.store(), output.format());
        let mut terminated = pin!(lifecycle::terminate_signal());
        let first_attempt = || async {
            match register().await {
                Err(error) if error.is_tls_mismatch() => Ok(Err(error)),
                result => result.map(Ok),
            }
        };
        let first = || async { retry(first_attempt, &report_outage).await? };
        let mut lease = tokio::select! {
            result = Box::pin(until_space(first, output)) => result?,
            signal = &mut terminated => {
                let signal = signal.map_err(failed_to_listen)?;
                output.note(&format!("{signal}: stopped before the endpoint was registered"));
                return Ok(());
            }
        };
        let signal = loop {
            output.stream(&Registered {
                key: &key,
                lease: lease.id(),
                ttl_seconds: lease.ttl().as_secs().cast_signed(),
            })?;
            let replacement = async {
                let error = lease.ended(&report_outage).await;
                if !matches!(error, ClientError::NotFound { .. }) {
                    return Err(error);
                }
                // This process stalled for longer than the TTL, or the lease was revoked.
                output.note("the lease was lost; registering again");
                Box::pin(until_space(|| retry(register, &report_outage), output)).await
            };
            let next = tokio::select! {
                next = replacement => next?,
                signal = &mut terminated => break signal,
            };
            lease = next;
        };
        let signal = signal.map_err(failed_to_listen)?;
        // Revoking the lease deletes the key immediately.
        lease.revoke().await?;
        output.note(&format!("{signal}: deregistered"));
        Ok(())
    }
}

/// Repeats `attempt` while the store is full, and reports that once.
async fn until_space<F>(attempt: impl Fn() -> F, output: &mut Output<'_>) -> F::Output
where
    F: Future<Output = Result<Lease, ClientError>>,
{
    let mut backoff = FULL_BACKOFF;
    loop {
        match attempt().await {
            Err(error) if is_full(&error) && backoff.failures() == 0 => {
                output.note(&format!("{error}; see `skein doctor`; retrying"));
            }
            Err(error) if is_full(&error) => {}
            result => return result,
        }
        backoff.wait().await;
    }
}

fn failed_to_listen(error: io::Error) -> CommandError {
    CommandError::failed(format!("failed to listen for signals: {error}"))
}

async fn put_with_lease(
    store: &Client,
    key: &str,
    value: &str,
    ttl: Duration,
) -> Result<Lease, ClientError> {
    let lease = store.registration_lease(ttl).await?;
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        lease: lease.id(),
        ..Default::default()
    };
    if let Err(error) = store.put(request).await {
        // If this fails too, the lease expires on its own.
        let _ = lease.revoke().await;
        return Err(error);
    }
    Ok(lease)
}

/// Printed after each successful registration.
#[derive(Debug, Serialize)]
struct Registered<'a> {
    key: &'a str,
    lease: i64,
    ttl_seconds: i64,
}

impl Report for Registered<'_> {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "registered as {}", self.key)
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;

    use super::*;

    fn register(service: &str, address: &str) -> Register {
        Register {
            service: service.to_owned(),
            address: address.to_owned(),
            id: None,
            weight: 1,
            zone: None,
            priority: 0,
            labels: Vec::new(),
            hostname: None,
            ttl: Duration::from_secs(10),
        }
    }

    #[test]
    fn the_key_ends_in_the_id_or_the_address() {
        let plain = register("web", "10.0.0.7:8000");
        let (key, value) = plain.key_and_value(None).unwrap();
        assert_eq!(key, "/skein/endpoints/default/web/10.0.0.7:8000");
        assert_eq!(value, r#"{"address":"10.0.0.7:8000"}"#);
        let full = Register {
            id: Some("web-1".to_owned()),
            weight: 2,
            zone: Some("b".to_owned()),
            priority: 1,
            labels: vec![("version".to_owned(), "v2".to_owned())],
            hostname: Some("web-1.test".to_owned()),
            ..plain
        };
        let (key, value) = full.key_and_value(Some("team-a")).unwrap();
        assert_eq!(key, "/skein/endpoints/team-a/web/web-1");
        let expected = r#"{"address":"10.0.0.7:8000","weight":2,"zone":"b","priority":1,"labels":{"version":"v2"},"hostname":"web-1.test"}"#;
        assert_eq!(value, expected);
    }

    #[test]
    fn an_invalid_endpoint_is_refused_locally() {
        for bad in [
            register("web", "nowhere"),
            register("a/b", "10.0.0.7:8000"),
            Register {
                weight: 0,
                ..register("web", "10.0.0.7:8000")
            },
            Register {
                id: Some("a b".to_owned()),
                ..register("web", "10.0.0.7:8000")
            },
        ] {
            let refused = bad.key_and_value(None).unwrap_err();
            assert_eq!(
                (refused.kind, refused.diagnostics.len()),
                (ErrorKind::Refused, 1)
            );
        }
    }

    #[test]
    fn validates_labels_and_the_ttl() {
        assert_eq!(label("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert!(label("a").is_err() && label("=b").is_err());
        assert_eq!(ttl("1m"), Ok(Duration::from_secs(60)));
        assert!(ttl("500ms").is_err() && ttl("1500ms").is_err());
    }

    #[test]
    fn reports_the_key_and_lease() {
        let (text, json) = rendered(&Registered {
            key: "k",
            lease: 7,
            ttl_seconds: 10,
        });
        assert_eq!(text, "registered as k\n");
        let expected = serde_json::json!({"key": "k", "lease": 7, "ttl_seconds": 10});
        assert_eq!(json, expected);
    }
}
