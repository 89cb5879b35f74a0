//! Istio's names for hosts and gateways.

use crate::field::Field;
use crate::finding::Impact;
use crate::kubernetes::builder::Host;
use crate::kubernetes::inventory::Inventory;
use crate::kubernetes::object::Id;

/// The namespace whose policies apply to the whole mesh, and in which gateways usually run.
pub(super) const ROOT_NAMESPACE: &str = "istio-system";

/// Resolves a host that an object in `namespace` names.
pub(super) fn resolve(host: &str, namespace: &str, inventory: &Inventory<'_>) -> Host {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let id = match host.split('.').collect::<Vec<_>>()[..] {
        _ if host.contains(['*', ':']) => None,
        [name] => Some(Id::new(namespace, name)),
        [name, namespace, "svc", ..] => Some(Id::new(namespace, name)),
        [name, namespace] => {
            Some(Id::new(namespace, name)).filter(|id| inventory.services.contains_key(id))
        }
        _ => None,
    };
    id.map_or(Host::External(host), Host::Service)
}

/// Resolves an entry of `gateways`. `None` is `mesh`.
pub(super) fn gateway(name: &str, namespace: &str) -> Option<Id> {
    match (
        name.split_once('/'),
        &name.split('.').collect::<Vec<_>>()[..],
    ) {
        _ if name == "mesh" => None,
        (Some((".", name)), _) => Some(Id::new(namespace, name)),
        (Some((namespace, name)), _) => Some(Id::new(namespace, name)),
        (None, [name, namespace, "svc", ..]) => Some(Id::new(namespace, name)),
        (None, _) => Some(Id::new(namespace, name)),
    }
}

/// Reports an `exportTo` that hides the object from some namespaces.
pub(super) fn check_export(spec: Field<'_>, impact: Impact) {
    let Some(field) = spec.get("export_to") else {
        return;
    };
    let namespaces: Vec<_> = field.items().into_iter().filter_map(Field::text).collect();
    if !namespaces.is_empty() && !namespaces.contains(&"*") {
        field.dropped(
            impact,
            "Skein applies this object to callers in every namespace",
        );
    }
}
