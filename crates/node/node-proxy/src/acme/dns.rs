//! The DNS-01 challenge (RFC 8555, 8.4): publishes a TXT record for as long as the CA needs it.
//!
//! The record is stored with the order before it is added, so that the next leader can remove it.

mod command;

use std::net::SocketAddr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use node_base::blocking;
use node_base::options::NodeOptions;
use node_trust::secrets::data_keys::DataKeys;
use proxy_acme::{Error, Method, Order};
use proxy_config::compiled::AcmeDns;
use proxy_config::secret::trim_value;
use proxy_dns::txt::{Operation, Primary, TxtRecord, Zones};

use self::command::DnsCommand;
use crate::acme::attempt::Attempt;
use crate::acme::record::now;

const LABEL: &str = "_acme-challenge.";

/// What this server needs to complete DNS-01 challenges.
pub struct DnsSolver {
    command: DnsCommand,
    resolvers: Vec<SocketAddr>,
    keys: DataKeys,
}

impl DnsSolver {
    pub fn new(options: &NodeOptions, keys: DataKeys) -> Self {
        Self {
            command: DnsCommand::new(options.name.clone(), options.acme_dns_command.clone()),
            resolvers: options.dns_servers.clone(),
            keys,
        }
    }

    /// Has the CA validate `order`, and removes the record whatever the result.
    pub(super) async fn validate(
        &self,
        attempt: &Attempt,
        dns: &AcmeDns,
        order: &mut Order,
    ) -> Result<(), Error> {
        let mut resolvers = dns.spec.resolver_addresses();
        if resolvers.is_empty() {
            resolvers.clone_from(&self.resolvers);
        }
        let zones = blocking::run(move || Zones::new(resolvers)).await;
        let record = match order.dns_challenge().await? {
            Some(value) => Some(locate(&zones, &attempt.id.host, value).await?),
            None => None,
        };
        if let Some(earlier) = &attempt.state.txt_record
            && Some(earlier) != record.as_ref()
        {
            self.remove(attempt, dns, earlier).await?;
        }
        let Some(record) = record else {
            return order.validate(None).await;
        };
        attempt.save_txt_record(Some(&record)).await?;
        let mut result = self.publish(dns, &zones, &record).await;
        if result.is_ok() {
            result = order.validate(Some(Method::Dns)).await;
        }
        result.and(self.remove(attempt, dns, &record).await)
    }

    async fn publish(&self, dns: &AcmeDns, zones: &Zones, record: &TxtRecord) -> Result<(), Error> {
        let name = &record.name;
        let host = name
            .strip_prefix(LABEL)
            .filter(|host| host.len() > record.zone.len());
        let resolves = || async move { zones.resolves(&record.zone, host?).await };
        let resolved = resolves().await;
        let added = self.update(dns, Operation::Add, record).await;
        added.map_err(|cause| {
            Error::local(format!("failed to add the TXT record {name}: {cause}"))
        })?;
        if let Some(timeout) = dns.spec.timeout() {
            zones.wait_for(record, timeout).await.map_err(|cause| {
                Error::local(format!(
                    "the TXT record {name} has not propagated: {cause}; check these servers, or \
                     raise `acme.dns.propagation_timeout`"
                ))
            })?;
        }
        tokio::time::sleep(dns.spec.propagation_delay.unwrap_or_default().0).await;
        // A wildcard does not match a name that has a record below it (RFC 4592, 2.2.2).
        if resolved == Some(true) && resolves().await == Some(false) {
            tracing::warn!(
                host = host.unwrap_or_default().trim_end_matches('.'),
                "the host resolves only through a DNS wildcard, which does not apply while its \
                 challenge exists; add DNS records for the host itself"
            );
        }
        Ok(())
    }

    /// A record that stays behind must not cost the certificate, so only the store can fail this.
    pub(super) async fn remove(
        &self,
        attempt: &Attempt,
        dns: &AcmeDns,
        record: &TxtRecord,
    ) -> Result<(), Error> {
        if let Err(error) = self.update(dns, Operation::Remove, record).await {
            let TxtRecord { name, value, .. } = record;
            tracing::warn!(%name, %value, error, "failed to remove the TXT record of a challenge");
            return Ok(());
        }
        attempt.save_txt_record(None).await
    }

    async fn update(
        &self,
        dns: &AcmeDns,
        operation: Operation,
        record: &TxtRecord,
    ) -> Result<(), String> {
        let Some(spec) = &dns.spec.rfc2136 else {
            return self.command.run(operation, record).await;
        };
        let source = dns.key.as_ref().ok_or("the TSIG key is missing")?;
        let text = self.keys.open_value(source).map_err(|it| it.to_string())?;
        let key = BASE64_STANDARD.decode(trim_value(&text)).map_err(|_| {
            format!(
                "Secret/{}: values.{} is not base64; use only the `secret` of the TSIG key",
                source.name, source.key
            )
        })?;
        let primary = Primary::new(spec, key)?;
        primary.update(operation, record, now()).await
    }
}

async fn locate(zones: &Zones, host: &str, value: String) -> Result<TxtRecord, Error> {
    let name = format!("{LABEL}{}.", host.trim_start_matches("*."));
    zones.locate(&name, value).await.map_err(|cause| {
        Error::local(format!(
            "failed to find the zone of {name}: {cause}; check the domain and `acme.dns.resolvers`"
        ))
    })
}
