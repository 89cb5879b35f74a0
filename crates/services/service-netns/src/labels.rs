//! The labels of a container, and what they ask for.

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};

use proxy_config::compiled::is_dns_label;
use service_local::protocol::{Instance, Listen, Open, Port};

const MAX_NAME_BYTES: usize = 63;
/// Keeps the request well below the size limit of a session's messages.
const MAX_LABEL_BYTES: usize = 8 * 1024;
const KNOWN: &str = "skein.service, skein.namespace, skein.port, skein.port.NAME, \
                     skein.label.KEY, skein.weight, skein.name or skein.open-ports";

/// Those labels of a container or an image that are meant for Skein.
pub type Labels = BTreeMap<String, String>;

/// What valid labels ask for.
#[derive(Debug)]
pub struct Settings {
    /// Without its workload.
    pub open: Open,
    /// The ports that take calls through the node.
    pub offered_ports: Vec<u16>,
    /// The ports that bypass the node.
    pub open_ports: OpenPorts,
}

/// The ports that stay reachable from the engine's network.
#[derive(Debug, Default)]
pub struct OpenPorts {
    /// Those without a suffix, or with `/tcp`.
    pub tcp: Vec<u16>,
    /// Those with `/udp`.
    pub udp: Vec<u16>,
}

/// Includes near misses such as `SKEIN_SERVICE`, so that they are reported.
pub fn select(all: Option<impl IntoIterator<Item = (String, String)>>) -> Labels {
    let is_ours = |key: &str| {
        let key = key.trim().to_ascii_lowercase();
        key.starts_with("skein.") || key.replace(['_', '-', '/'], ".") == "skein.service"
    };
    let all = all.into_iter().flatten();
    all.filter(|(key, _)| is_ours(key)).collect()
}

/// Drops the image's labels that the container has set to nothing: no engine can remove one.
pub fn without_cleared(container: &Labels, image: &Labels) -> Labels {
    let mut labels = container.clone();
    labels.retain(|key, value| !(value.is_empty() && image.contains_key(key)));
    labels
}

/// The keys that may come from the image. Engines do not record where a label was set.
pub fn inherited<'a>(container: &'a Labels, image: &Labels) -> Vec<&'a str> {
    let equal = container.iter().filter(|it| image.get(it.0) == Some(it.1));
    equal.map(|(key, _)| key.as_str()).collect()
}

impl Settings {
    /// The error names the label and the remedy.
    pub fn parse(labels: &Labels, container_name: &str) -> Result<Self, String> {
        let bytes = labels.iter().map(|(key, value)| key.len() + value.len());
        if bytes.sum::<usize>() > MAX_LABEL_BYTES {
            return Err(format!(
                "its labels exceed {MAX_LABEL_BYTES} bytes; shorten them"
            ));
        }
        let mut fields = Fields::default();
        for (key, value) in labels {
            let result = fields.set(key, value.trim());
            result.map_err(|error| format!("label {key:?}: {error}"))?;
        }
        fields.finish(container_name)
    }
}

#[derive(Default)]
struct Fields {
    service: Option<String>,
    namespace: Option<String>,
    /// Unnamed ports come first, because their label sorts first.
    ports: Vec<Port>,
    labels: BTreeMap<String, String>,
    weight: Option<NonZeroU32>,
    name: Option<String>,
    open_ports: OpenPorts,
}

impl Fields {
    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        match key.splitn(3, '.').collect::<Vec<_>>()[..] {
            ["skein", "service"] => {
                let mut service = value;
                if let Some((namespace, name)) = value.split_once('/') {
                    self.set_namespace(namespace)?;
                    service = name;
                }
                self.service = Some(dns_label(service)?);
            }
            ["skein", "namespace"] => self.set_namespace(value)?,
            ["skein", "port"] => value.split(',').try_for_each(|it| self.offer(None, it))?,
            ["skein", "port", name] => self.offer(Some(dns_label(name)?), value)?,
            ["skein", "label", key] if !key.is_empty() => {
                self.labels.insert(key.to_owned(), value.to_owned());
            }
            ["skein", "weight"] => {
                let invalid = |_| format!("expected a whole number from 1, found {value:?}");
                self.weight = Some(value.parse().map_err(invalid)?);
            }
            ["skein", "name"] => self.name = Some(dns_label(value)?),
            ["skein", "open-ports"] => {
                for entry in value.split(',') {
                    match entry.trim().strip_suffix("/udp") {
                        Some(number) => self.open_ports.udp.push(port(number)?),
                        None => self.open_ports.tcp.push(port(entry)?),
                    }
                }
            }
            _ => return Err(format!("unknown label; use {KNOWN}")),
        }
        Ok(())
    }

    fn set_namespace(&mut self, name: &str) -> Result<(), String> {
        match self.namespace.replace(dns_label(name)?) {
            Some(other) if other != name => Err(format!(
                "the namespace is both {other} and {name}; remove skein.namespace"
            )),
            _ => Ok(()),
        }
    }

    fn offer(&mut self, name: Option<String>, number: &str) -> Result<(), String> {
        let number = port(number)?;
        let port = Port { name, number };
        if !self.ports.contains(&port) {
            self.ports.push(port);
        }
        Ok(())
    }

    fn finish(mut self, container_name: &str) -> Result<Settings, String> {
        let missing = "the label skein.service is missing; set it to the name of a Service";
        let service = self.service.ok_or(missing)?;
        let mut offered_ports: Vec<_> = self.ports.iter().map(|it| it.number).collect();
        let instance = match offered_ports.first() {
            Some(&main) => {
                // `listen` implies the unnamed offer, unless a named port has its number.
                if self
                    .ports
                    .iter()
                    .all(|it| it.name.is_none() || it.number != main)
                {
                    self.ports.remove(0);
                }
                Some(Instance {
                    labels: self.labels,
                    weight: self.weight.map_or(1, NonZeroU32::get),
                    ports: self.ports,
                    name: self.name.or_else(|| instance_name(container_name)),
                    reports_health: true,
                    ..Instance::new(Listen::Port(main))
                })
            }
            None if self.labels.is_empty() && self.weight.is_none() && self.name.is_none() => None,
            None => return Err("its labels describe an instance; add skein.port".to_owned()),
        };
        offered_ports.sort_unstable();
        offered_ports.dedup();
        let namespace = self.namespace.as_deref();
        Ok(Settings {
            open: Open {
                namespace: namespace.unwrap_or(proxy_config::DEFAULT_NAMESPACE).into(),
                service,
                instance,
                workload: None,
                takes_settings: false,
            },
            offered_ports,
            open_ports: self.open_ports,
        })
    }
}

fn dns_label(text: &str) -> Result<String, String> {
    let invalid = || format!("expected lower-case letters, digits and `-`, found {text:?}");
    is_dns_label(text).then(|| text.into()).ok_or_else(invalid)
}

fn port(text: &str) -> Result<u16, String> {
    let number = text.trim().trim_end_matches("/tcp").parse();
    let invalid = |_| format!("expected a port inside the container, such as 8000, found {text:?}");
    number.map(NonZeroU16::get).map_err(invalid)
}

/// Of a long name it keeps the end, where Compose puts the replica's number.
fn instance_name(container_name: &str) -> Option<String> {
    let name = container_name.replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    let name = name[name.len().saturating_sub(MAX_NAME_BYTES)..].trim_matches('-');
    (!name.is_empty()).then(|| name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text.split(';').filter_map(|it| it.split_once('='));
        let pairs = pairs.map(|(key, value)| (format!("skein{key}"), value.to_owned()));
        select(Some(pairs))
    }

    fn parse(text: &str) -> Result<Settings, String> {
        Settings::parse(&labels(text), "Shop_api_1")
    }

    #[test]
    fn labels_describe_an_instance() {
        let text = ".service=shop/api\r;.port=8000, 81/tcp;.port.admin=9;.weight=3;\
                    .label.app.io/version=v2;.open-ports=1, 2/udp;-other=ignored";
        let settings = parse(text).unwrap();
        assert_eq!(settings.open.namespace, "shop");
        assert_eq!(settings.offered_ports, [9, 81, 8000]);
        assert_eq!(settings.open_ports.tcp, [1]);
        assert_eq!(settings.open_ports.udp, [2]);
        let instance = settings.open.instance.unwrap();
        assert_eq!((instance.listen, instance.weight), (Listen::Port(8000), 3));
        assert_eq!(instance.name.unwrap(), "shop-api-1");
        assert_eq!(instance.labels["app.io/version"], "v2");
        let ports = instance
            .ports
            .iter()
            .map(|it| (it.name.as_deref(), it.number));
        assert!(ports.eq([(None, 81), (Some("admin"), 9)]));
    }

    #[test]
    fn a_container_without_ports_only_calls() {
        let open = parse(".service=web").unwrap().open;
        assert_eq!((&*open.namespace, open.instance), ("default", None));
    }

    #[test]
    fn mistakes_are_named() {
        for (text, expected) in [
            (".servce=a", "\"skein.servce\": unknown label"),
            ("_SERVICE=a", "unknown label"),
            (".service: a=", "unknown label"),
            (".port=1", "skein.service is missing"),
            (".service=", "lower-case"),
            (".service=a\nb", "\"a\\nb\""),
            (".service=a/b;.namespace=c", "both c and a"),
            (".service=a;.port=8080:80", "inside the container"),
            (".service=a;.port=0", "expected a port"),
            (".service=a;.port=53/udp", "expected a port"),
            (".service=a;.port.=1", "lower-case"),
            (".service=a;.port=1;.weight=0", "from 1"),
            (".service=a;.label.a=b", "add skein.port"),
            (&format!(".label.a={}", "b".repeat(9000)), "shorten"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_label_of_the_image_can_be_replaced_or_cleared() {
        let image = labels(".service=a;.namespace=b;.port=1");
        let own = without_cleared(&labels(".service=c;.namespace=;.port=1;.name="), &image);
        assert_eq!(own, labels(".service=c;.port=1;.name="));
        assert_eq!(inherited(&own, &image), ["skein.port"]);
    }

    proptest! {
        #[test]
        fn what_is_accepted_has_valid_names(
            text in r"(\.(service|namespace|name|port|port\.a|weight|open-ports)=[a1/,é -]{0,3};){0,2}",
            name in ".{0,90}",
        ) {
            let labels = labels(&format!(".service=a;.port=1;{text}"));
            if let Ok(Settings { open, .. }) = Settings::parse(&labels, &name) {
                prop_assert!(is_dns_label(&open.service) && is_dns_label(&open.namespace));
                prop_assert!(open.instance.unwrap().name.is_none_or(|it| is_dns_label(&it)));
            }
        }
    }
}
