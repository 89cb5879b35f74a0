//! The TXT records of ACME's DNS-01 challenge: where one belongs, and whether it has propagated.
//!
//! A resolver would cache that the record's name does not exist, and the CA may use the same one.
//! So resolvers find the authoritative servers, and those are asked about the name.

mod record;
mod update;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, select_ok};
use hickory_proto::rr::{Name, RData, RecordType};

pub use self::record::TxtRecord;
use self::record::parse;
pub use self::update::{Operation, Primary};
use crate::client::{ALIASES_MAX, Client};
use crate::message::Records;
use crate::settings::{PORT, Settings};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The most name servers of a zone, and addresses of each, that are checked.
const SERVERS_MAX: usize = 16;

/// Finds zones and their authoritative servers.
pub struct Zones(Client);

impl Zones {
    /// Queries `resolvers`, or if that is empty, those in `/etc/resolv.conf`. May read that file.
    pub fn new(resolvers: Vec<SocketAddr>) -> Self {
        Self(Client::new(match resolvers.is_empty() {
            true => Settings::from_system(),
            false => Settings::with_servers(resolvers),
        }))
    }

    /// The record that makes a query for the fully qualified `name` return `value`.
    ///
    /// # Errors
    /// The resolvers fail, or the aliases of `name` lead to no usable name.
    pub async fn locate(&self, name: &str, value: String) -> Result<TxtRecord, String> {
        let owner = self.follow_aliases(parse(name)?).await?.to_lowercase();
        let target = owner.to_ascii();
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if target.starts_with('-') || !target.bytes().all(is_plain) {
            return Err(format!("{name} is an alias of the invalid name {target}"));
        }
        let is_apex = self.alias(&owner).await?.is_none()
            && !self
                .query_uncached(&owner, RecordType::NS)
                .await?
                .data
                .is_empty();
        let zone = match is_apex {
            true => owner,
            false => self.zone_above(&owner).await?,
        };
        Ok(TxtRecord {
            zone: zone.to_ascii(),
            name: target,
            value,
        })
    }

    /// Whether the authoritative servers of `zone` have an address or an alias for `name`; `None`
    /// if none responds. Both names are fully qualified.
    pub async fn resolves(&self, zone: &str, name: &str) -> Option<bool> {
        let (zone, name) = (parse(zone).ok()?, parse(name).ok()?);
        for of in [RecordType::A, RecordType::AAAA] {
            let records = self.query_zone(&zone, &name, of).await.ok()?;
            if !records.data.is_empty() || records.alias.is_some() {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Waits until every authoritative server returns `record`. After `timeout`, those that do not
    /// respond are ignored, so that one server's outage does not let certificates expire.
    ///
    /// # Errors
    /// After `timeout`, a server responds without the record, or none responds.
    pub async fn wait_for(&self, record: &TxtRecord, timeout: Duration) -> Result<(), String> {
        let (start, name) = (Instant::now(), parse(&record.name)?);
        let servers = self.name_servers(&parse(&record.zone)?).await?;
        loop {
            let checks = servers
                .iter()
                .map(|it| self.serves(it, &name, &record.value));
            let results = join_all(checks).await;
            let pending =
                servers
                    .iter()
                    .zip(&results)
                    .filter_map(|(server, result)| match result {
                        Some(true) => None,
                        Some(false) => Some(format!("{server} does not have it")),
                        None => Some(format!("{server} does not respond")),
                    });
            let pending = pending.collect::<Vec<_>>().join(", ");
            if pending.is_empty() {
                return Ok(());
            }
            if start.elapsed() >= timeout {
                if results.contains(&Some(false)) || !results.contains(&Some(true)) {
                    return Err(pending);
                }
                tracing::warn!(%name, error = pending, "ignoring unreachable name servers");
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether `server` has the value at all addresses that respond; `None` if none does.
    async fn serves(&self, server: &Name, name: &Name, value: &str) -> Option<bool> {
        let addresses = self.addresses(server).await;
        let checks = addresses.into_iter().map(|ip| has_value(ip, name, value));
        join_all(checks).await.into_iter().flatten().min()
    }

    async fn addresses(&self, server: &Name) -> Vec<IpAddr> {
        let found = self
            .0
            .lookup(server, &[RecordType::A, RecordType::AAAA])
            .await;
        let data = found.iter().flatten().flat_map(|records| &records.data);
        data.filter_map(RData::ip_addr).take(SERVERS_MAX).collect()
    }

    async fn follow_aliases(&self, mut name: Name) -> Result<Name, String> {
        for _ in 0..=ALIASES_MAX {
            let Some(target) = self.alias(&name).await? else {
                return Ok(name);
            };
            // A wildcard's alias is no delegation: it stops applying once the name has a record.
            if self.alias(&name.clone().into_wildcard()).await?.as_ref() == Some(&target) {
                return Ok(name);
            }
            name = target;
        }
        Err(format!(
            "{name} is in a loop or a chain of more than {ALIASES_MAX} aliases"
        ))
    }

    async fn alias(&self, name: &Name) -> Result<Option<Name>, String> {
        Ok(self.query_uncached(name, RecordType::CNAME).await?.alias)
    }

    /// Queries a name that may not exist yet. The resolvers get the query only if the servers of
    /// the zone above have delegated the name, which then exists, or are all unreachable.
    async fn query_uncached(&self, name: &Name, of: RecordType) -> Result<Records, String> {
        let direct = async {
            let zone = self.zone_above(name).await?;
            self.query_zone(&zone, name, of).await
        };
        match Box::pin(direct).await {
            Ok(records) => Ok(records),
            Err(error) => {
                tracing::info!(%name, error, "no authoritative response; querying the resolvers");
                query(&self.0, name, of).await
            }
        }
    }

    /// The first response from an authoritative server of `zone`.
    async fn query_zone(
        &self,
        zone: &Name,
        name: &Name,
        of: RecordType,
    ) -> Result<Records, String> {
        let servers = self.name_servers(zone).await?;
        let addresses = join_all(servers.iter().map(|it| self.addresses(it)))
            .await
            .concat();
        if addresses.is_empty() {
            return Err(format!("no name server of {zone} has an address"));
        }
        let queries = addresses
            .into_iter()
            .map(|ip| Box::pin(query_at(ip, name, of)));
        Ok(select_ok(queries).await?.0)
    }

    /// The zone that contains the parent of `name`.
    async fn zone_above(&self, name: &Name) -> Result<Name, String> {
        let mut zone = name.base_name();
        while !zone.is_root() {
            // For an alias, a resolver would return the name servers of its target.
            let alias = query(&self.0, &zone, RecordType::CNAME).await?.alias;
            if alias.is_none() && !self.name_servers(&zone).await?.is_empty() {
                return Ok(zone);
            }
            zone = zone.base_name();
        }
        Err(format!("no zone contains {name}"))
    }

    async fn name_servers(&self, zone: &Name) -> Result<Vec<Name>, String> {
        let records = query(&self.0, zone, RecordType::NS).await?;
        let names = records.data.into_iter().filter_map(|data| match data {
            RData::NS(server) => Some(server.0),
            _ => None,
        });
        Ok(names.take(SERVERS_MAX).collect())
    }
}

async fn has_value(server: IpAddr, name: &Name, value: &str) -> Option<bool> {
    let records = query_at(server, name, RecordType::TXT).await.ok()?;
    let mut data = records.data.iter();
    Some(
        data.any(|it| matches!(it, RData::TXT(text) if text.txt_data.concat() == value.as_bytes())),
    )
}

async fn query_at(server: IpAddr, name: &Name, of: RecordType) -> Result<Records, String> {
    let client = Client::new(Settings::with_servers(vec![(server, PORT).into()]));
    query(&client, name, of).await
}

async fn query(client: &Client, name: &Name, of: RecordType) -> Result<Records, String> {
    let mut results = client.query_servers(name, &[of]).await;
    results.remove(0).map_err(|error| error.text)
}
