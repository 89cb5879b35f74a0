//! Service registration: endpoints stored under `/skein/endpoints/<namespace>/<service>/<id>`, each
//! bound to its writer's lease.
//!
//! Defines the key and value formats, and a registry that is updated one change at a time. An
//! invalid value is skipped and reported; the rest of its service stays in use.

mod instance;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use foldhash::fast::RandomState;
use imbl::OrdMap;
use model::ENDPOINT_PREFIX;
use proxy_syntax::{Diagnostic, decode_text, parse_settings};
use serde::{Deserialize, Serialize};

use crate::kind::cluster::Cluster;
use crate::kind::cluster::endpoint::{Endpoint, EndpointSource, PRIORITY_MAX};
use crate::kind::cluster::instance::Instance;
use crate::pipeline::set::Change;
use crate::value::address::Address;
use crate::value::host::normalize_host;
use crate::value::labels::Labels;
use crate::value::name::{Name, ResourceName};
use instance::InstanceFields;

/// The maximum size of a value. Every proxy keeps thousands of them in memory.
pub const REGISTRATION_BYTES_MAX: usize = 16 * 1024;
const ID_BYTES_MAX: usize = 253;
/// Longer than any address. A longer value is not quoted in errors.
const ADDRESS_BYTES_MAX: usize = 64;

/// A registered endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    /// The endpoint.
    pub endpoint: Endpoint,
    /// Whether the endpoint finishes its requests in flight but gets no new ones.
    pub draining: bool,
}

impl Registration {
    /// The registration of an instance of a Service.
    pub fn of_instance(
        instance: Instance,
        weight: u32,
        zone: Option<Arc<str>>,
        labels: Labels,
    ) -> Self {
        let endpoint = Endpoint {
            address: instance.identity(),
            socket: None,
            weight,
            zone,
            priority: 0,
            labels,
            hostname: None,
            source: EndpointSource::Registered(instance.id.clone()),
            instance: Some(Arc::new(instance)),
        };
        Self {
            endpoint,
            draining: false,
        }
    }

    /// Reads the value of the registration with this id.
    ///
    /// # Errors
    /// The problem and its remedy.
    pub fn parse(id: &Arc<str>, value: &[u8]) -> Result<Self, String> {
        parse_registration(id, value)
    }

    /// The value in the store.
    pub fn to_value(&self) -> String {
        let fields = RegistrationFields::from_registration(self);
        serde_json::to_string(&fields).expect("every field has a JSON form")
    }
}

/// A value's long form.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RegistrationFields {
    address: Address,
    #[serde(default = "default_weight")]
    weight: u32,
    zone: Option<Name>,
    #[serde(default)]
    priority: u32,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    hostname: Option<String>,
    #[serde(default)]
    draining: bool,
    /// Omitted unless set, because version 0.1 rejects unknown fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    instance: Option<InstanceFields>,
}

fn default_weight() -> u32 {
    1
}

/// The store key of a registration.
pub fn registration_key(service: &ResourceName, id: &str) -> String {
    let ResourceName { namespace, name } = service;
    format!("{ENDPOINT_PREFIX}{namespace}/{name}/{id}")
}

/// Splits a registration key into the service and the id.
///
/// # Errors
/// The problem and its remedy.
pub fn parse_registration_key(key: &str) -> Result<(ResourceName, Arc<str>), String> {
    let form =
        || "not a valid registration key; use /skein/endpoints/NAMESPACE/SERVICE/ID".to_owned();
    let rest = key.strip_prefix(ENDPOINT_PREFIX).ok_or_else(form)?;
    let mut parts = rest.split('/');
    let (Some(namespace), Some(service), Some(id), None) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return Err(form());
    };
    let name = |text: &str| text.parse::<Name>().map_err(|error| error.to_string());
    let (namespace, name) = (name(namespace)?, name(service)?);
    let visible = id.bytes().all(|byte| byte.is_ascii_graphic());
    if id.is_empty() || id.len() > ID_BYTES_MAX || !visible {
        return Err(format!(
            "{id:?} is not a valid id; use 1 to {ID_BYTES_MAX} visible ASCII characters except \
             `/`"
        ));
    }
    let service = ResourceName {
        namespace: namespace.shared().clone(),
        name: name.shared().clone(),
    };
    Ok((service, id.into()))
}

/// Reads the value of a registration: `ip:port`, or a JSON object.
fn parse_registration(id: &Arc<str>, value: &[u8]) -> Result<Registration, String> {
    if value.len() > REGISTRATION_BYTES_MAX {
        return Err(format!(
            "the value has more than {REGISTRATION_BYTES_MAX} bytes; shorten it"
        ));
    }
    let text =
        std::str::from_utf8(value).map_err(|_| "the value is not text; use UTF-8".to_owned())?;
    let text = text.trim();
    let fields = if text.starts_with('{') {
        serde_json::from_str(text).map_err(|error| {
            format!("{error}; write ip:port, or {{\"address\": \"ip:port\", ...}}")
        })?
    } else {
        if text.len() > ADDRESS_BYTES_MAX {
            let text = "the value is neither an address nor an object; write ip:port, or \
                 {\"address\": \"ip:port\"}";
            return Err(text.to_owned());
        }
        let address = text.parse::<Address>().map_err(|error| error.to_string())?;
        RegistrationFields {
            address,
            weight: 1,
            zone: None,
            priority: 0,
            labels: BTreeMap::new(),
            hostname: None,
            draining: false,
            instance: None,
        }
    };
    fields.registration(id)
}

impl RegistrationFields {
    fn from_registration(known: &Registration) -> Self {
        let endpoint = &known.endpoint;
        let text = |text: &Arc<str>| text.to_string();
        let pairs = endpoint.labels.names().filter_map(|name| {
            let value = endpoint.labels.value(name)?;
            Some((text(name), text(value)))
        });
        let instance = endpoint.instance.as_deref();
        let mut labels = pairs.collect();
        if let Some(instance) = instance {
            instance.details.write_labels(&mut labels);
        }
        Self {
            address: instance.map_or(Address::Ip(endpoint.address), |it| it.address.clone()),
            instance: instance.map(InstanceFields::of),
            weight: endpoint.weight,
            // The zone was validated when it was parsed.
            zone: endpoint.zone.as_ref().and_then(|zone| zone.parse().ok()),
            priority: endpoint.priority,
            labels,
            hostname: endpoint.hostname.as_ref().map(text),
            draining: known.draining,
        }
    }

    fn registration(mut self, id: &Arc<str>) -> Result<Registration, String> {
        if self.weight == 0 {
            return Err("weight: value is 0; set at least 1, or use `draining`".to_owned());
        }
        if self.priority > PRIORITY_MAX {
            return Err(format!("priority: out of range; set 0 to {PRIORITY_MAX}"));
        }
        if self.labels.keys().any(String::is_empty) {
            return Err("labels: a label name is empty; use a name such as version".to_owned());
        }
        let instance = (self.instance)
            .map(|fields| fields.instance(id, self.address.clone(), &mut self.labels));
        let instance = instance.transpose()?;
        let address = match (self.address, &instance) {
            (Address::Ip(_) | Address::Unix(_), Some(instance)) => instance.identity(),
            (Address::Ip(address), None) => address,
            (Address::Unix(_), None) => {
                let text = "address: a Unix socket is local to one node and cannot be \
                     registered; use ip:port";
                return Err(text.to_owned());
            }
            (Address::Name(name), _) => {
                return Err(format!(
                    "address: {name} is a DNS name, but a registration is a single endpoint; use \
                     ip:port, or add the name to a Cluster's `endpoints`"
                ));
            }
        };
        let hostname = self.hostname.map(|name| match normalize_host(&name) {
            Ok(normal) => Ok(Arc::<str>::from(&*normal)),
            Err(error) => Err(format!("hostname: {error}; write it as web.example.com")),
        });
        Ok(Registration {
            endpoint: Endpoint {
                address,
                socket: None,
                weight: self.weight,
                zone: self.zone.map(|zone| zone.shared().clone()),
                priority: self.priority,
                labels: Labels::from(&self.labels),
                hostname: hostname.transpose()?,
                source: EndpointSource::Registered(id.clone()),
                instance: instance.map(Arc::new),
            },
            draining: self.draining,
        })
    }
}

/// Validates a key and value under `/skein/endpoints/`, for admission.
pub fn check_registration(key: &[u8], value: &[u8]) -> Option<Diagnostic> {
    let text = String::from_utf8_lossy(key);
    match parse_registration_key(&text) {
        Ok((service, id)) => parse_registration(&id, value)
            .err()
            .map(|text| registration_error(&service, &id, &text)),
        Err(error) => Some(Diagnostic::new(&*text, "key", &error)),
    }
}

/// The stored form of a registration that is written as YAML, or as JSON with spellings that only
/// people use, such as `"weight": "2"`. `None` if the value is not such a map.
pub fn canonical_registration(value: &[u8]) -> Option<Vec<u8>> {
    if value.len() > REGISTRATION_BYTES_MAX {
        return None;
    }
    let text = decode_text("value", value).ok()?;
    let fields: RegistrationFields = parse_settings("value", &text).ok()?;
    serde_json::to_vec(&fields).ok()
}

fn registration_error(service: &ResourceName, id: &str, text: &str) -> Diagnostic {
    Diagnostic::new(format!("endpoint {service}/{id}"), "", text)
}

/// The newest value under a key.
#[derive(Debug, Clone)]
struct Entry {
    mod_revision: i64,
    content: Result<Arc<Registration>, Diagnostic>,
}

/// A snapshot of all registrations in the store. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Registry {
    services: OrdMap<ResourceName, OrdMap<Arc<str>, Entry>>,
    /// Keys that are not valid registration keys.
    invalid_keys: OrdMap<String, Diagnostic>,
    /// The number of invalid values in `services`.
    unreadable: usize,
}

impl Registry {
    /// Applies a change, and returns the affected service, if any.
    pub fn apply(&mut self, change: Change<'_>) -> Option<ResourceName> {
        let key = String::from_utf8_lossy(change.key);
        let (service, id) = match parse_registration_key(&key) {
            Ok(named) => named,
            Err(text) => {
                match change.value {
                    Some(_) => {
                        let error = Diagnostic::new(&*key, "key", &text);
                        self.invalid_keys.insert(key.into_owned(), error);
                    }
                    None => drop(self.invalid_keys.remove::<str>(&key)),
                }
                return None;
            }
        };
        let Some(value) = change.value else {
            let known = self.services.get_mut(&service)?;
            let removed = known.remove(&id)?;
            self.unreadable -= usize::from(removed.content.is_err());
            if known.is_empty() {
                self.services.remove(&service);
            }
            return Some(service);
        };
        let content = match parse_registration(&id, value) {
            Ok(read) => Ok(Arc::new(read)),
            Err(text) => Err(registration_error(&service, &id, &text)),
        };
        let entry = Entry {
            mod_revision: change.mod_revision,
            content,
        };
        self.unreadable += usize::from(entry.content.is_err());
        let known = self.services.entry(service.clone()).or_default();
        let before = known.insert(id, entry);
        self.unreadable -= usize::from(before.is_some_and(|before| before.content.is_err()));
        Some(service)
    }

    /// The services that have registrations, valid or not.
    pub fn services(&self) -> impl Iterator<Item = &ResourceName> {
        self.services.keys()
    }

    /// The usable endpoints of a service, ordered by id. Among registrations with the same address
    /// the newest wins; if that one is draining, the address is omitted.
    pub fn endpoints(&self, service: &ResourceName) -> Arc<[Endpoint]> {
        let count = self.services.get(service).map_or(0, OrdMap::len);
        // The mod revision and the position of each address's newest registration.
        let mut newest = HashMap::with_capacity_and_hasher(count, RandomState::default());
        let mut all: Vec<(&Endpoint, bool)> = Vec::with_capacity(count);
        for (entry, known) in self.readable(service) {
            let this = (entry.mod_revision, all.len());
            let winner = newest.entry(known.endpoint.address).or_insert(this);
            // The first of two from the same transaction wins.
            if this.0 > winner.0 {
                all[winner.1].1 = false;
                *winner = this;
            }
            all.push((&known.endpoint, *winner == this && !known.draining));
        }
        all.retain(|(_, is_used)| *is_used);
        all.into_iter()
            .map(|(endpoint, _)| endpoint.clone())
            .collect()
    }

    /// The valid registrations of a service, including draining ones, ordered by id.
    pub fn registrations(&self, service: &ResourceName) -> impl Iterator<Item = &Registration> {
        self.readable(service).map(|(_, known)| known)
    }

    fn readable(&self, service: &ResourceName) -> impl Iterator<Item = (&Entry, &Registration)> {
        let known = self.services.get(service).into_iter().flatten();
        known.filter_map(|(_, entry)| Some((entry, &**entry.content.as_ref().ok()?)))
    }

    /// The registrations of a service that are not used, each with the reason.
    pub fn unused(&self, service: &ResourceName) -> Vec<String> {
        let used: HashMap<SocketAddr, EndpointSource> = self
            .endpoints(service)
            .iter()
            .map(|endpoint| (endpoint.address, endpoint.source.clone()))
            .collect();
        let mut reasons = Vec::new();
        for (id, entry) in self.services.get(service).into_iter().flatten() {
            match &entry.content {
                Err(error) => reasons.push(error.to_string()),
                Ok(known) if known.draining => {
                    let address = known.endpoint.label();
                    reasons.push(format!("endpoint {service}/{id}: {address} is draining"));
                }
                Ok(known) => {
                    let address = known.endpoint.address;
                    if used.get(&address) != Some(&known.endpoint.source) {
                        reasons.push(format!(
                            "endpoint {service}/{id}: {address} has a newer registration"
                        ));
                    }
                }
            }
        }
        reasons
    }

    /// Like [`Self::unused`], with the registrations that `cluster` does not accept.
    pub fn unused_by(&self, cluster: &Cluster, service: &ResourceName) -> Vec<String> {
        let reason = match cluster.service {
            Some(_) => "is not an instance; start it with `skein run`, or list it in `instances`",
            None => "is an instance of a Service; route to it with `to: { service: NAME }`",
        };
        let mut reasons = self.unused(service);
        for endpoint in self.endpoints(service).iter() {
            if let EndpointSource::Registered(id) = &endpoint.source
                && !cluster.accepts(endpoint)
            {
                let address = endpoint.label();
                reasons.push(format!("endpoint {service}/{id}: {address} {reason}"));
            }
        }
        reasons
    }

    /// The valid registrations as key, value and mod revision. Applying them recreates the
    /// registry.
    pub fn key_values(&self) -> impl Iterator<Item = (String, String, i64)> {
        let services = self.services.iter();
        let all =
            services.flat_map(|(service, known)| known.iter().map(move |entry| (service, entry)));
        all.filter_map(|(service, (id, entry))| {
            let value = entry.content.as_ref().ok()?.to_value();
            Some((registration_key(service, id), value, entry.mod_revision))
        })
    }

    /// The diagnostics of all invalid registrations.
    pub fn errors(&self) -> impl Iterator<Item = &Diagnostic> {
        // Skip the scan in the common case that all are valid.
        let services = self.services.values().filter(|_| self.unreadable > 0);
        let entries = services.flat_map(OrdMap::values);
        let errors = entries.filter_map(|entry| entry.content.as_ref().err());
        self.invalid_keys.values().chain(errors)
    }

    /// The diagnostic of one key, if it is invalid.
    pub fn error(&self, key: &[u8]) -> Option<&Diagnostic> {
        let key = String::from_utf8_lossy(key);
        match parse_registration_key(&key) {
            Ok((service, id)) => self
                .services
                .get(&service)?
                .get(&id)?
                .content
                .as_ref()
                .err(),
            Err(_) => self.invalid_keys.get::<str>(&key),
        }
    }

    /// The number of invalid registrations.
    pub fn rejected(&self) -> usize {
        self.invalid_keys.len() + self.unreadable
    }

    /// The number of valid registrations.
    pub fn len(&self) -> usize {
        let all: usize = self.services.values().map(OrdMap::len).sum();
        all - self.unreadable
    }

    /// Whether there are no valid registrations.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests;
