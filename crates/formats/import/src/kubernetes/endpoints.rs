//! EndpointSlices and Endpoints, which list the addresses of a Service without a selector.

use super::object::{Id, Object};
use super::read::{labels, port, text, texts};
use crate::field::Field;

/// The ready addresses behind one port of a Service.
#[derive(Debug)]
pub(crate) struct Endpoints<'a> {
    pub(crate) service: Id,
    pub(crate) port_name: Option<&'a str>,
    pub(crate) port: u16,
    hosts: Vec<&'a str>,
}

impl<'a> Endpoints<'a> {
    pub(crate) fn of_slice(object: &Object<'a>) -> Vec<Self> {
        let slice = object.field;
        let name = labels(slice, "metadata.labels").remove("kubernetes.io/service-name");
        let is_ready =
            |it: &Field<'_>| it.at("conditions.ready").and_then(Field::flag) != Some(false);
        let ready = slice.list("endpoints").into_iter().filter(is_ready);
        let hosts: Vec<_> = ready.flat_map(|it| texts(it, "addresses")).collect();
        Self::of_ports(
            slice,
            &Id::new(&object.id.namespace, &name.unwrap_or_default()),
            &hosts,
        )
    }

    pub(crate) fn of_subsets(object: &Object<'a>) -> Vec<Self> {
        let read = |subset: Field<'a>| {
            let addresses = subset.list("addresses").into_iter();
            let hosts: Vec<_> = addresses.filter_map(|it| text(it, "ip")).collect();
            Self::of_ports(subset, &object.id, &hosts)
        };
        object
            .field
            .list("subsets")
            .into_iter()
            .flat_map(read)
            .collect()
    }

    fn of_ports(parent: Field<'a>, service: &Id, hosts: &[&'a str]) -> Vec<Self> {
        let read = |field: Field<'a>| {
            Some(Self {
                service: service.clone(),
                port_name: text(field, "name"),
                port: port(field, "port")?,
                hosts: hosts.to_vec(),
            })
        };
        parent.list("ports").into_iter().filter_map(read).collect()
    }

    /// Each endpoint as `HOST:PORT`.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = String> {
        self.hosts.iter().map(|host| match host.contains(':') {
            true => format!("[{host}]:{}", self.port),
            false => format!("{host}:{}", self.port),
        })
    }
}
