//! Recognises manifests that are meant for `kubectl apply --namespace`.

use std::collections::BTreeSet;

use proxy_config::DEFAULT_NAMESPACE;

use super::object::{Id, Object};
use super::read::text;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};
use crate::options::Options;

/// Reports the references to other namespaces that may mean objects without a namespace.
pub(crate) fn suggest(objects: &[Object<'_>], options: &Options) {
    let is_unplaced = |it: &&Object<'_>| {
        !matches!(it.kind, "Namespace" | "GatewayClass")
            && text(it.field, "metadata.namespace").is_none()
    };
    let unplaced: Vec<_> = objects.iter().filter(is_unplaced).collect();
    if options.namespace.is_some() || unplaced.is_empty() {
        return;
    }
    let is_named = |it: &&Object<'_>| matches!(it.kind, "Service" | "ServiceAccount");
    let known: BTreeSet<_> = objects.iter().filter(is_named).map(|it| &it.id).collect();
    let candidates: BTreeSet<_> = unplaced
        .into_iter()
        .filter(is_named)
        .map(|it| &it.id.name)
        .collect();
    let converted = objects
        .iter()
        .filter(|it| it.is_istio() || it.is_gateway_api());
    let mut fields: Vec<_> = converted.filter_map(|it| it.field.peek("spec")).collect();
    while let Some(field) = fields.pop() {
        fields.extend(field.peek_parts());
        let Some(Id { namespace, name }) = reference(field).filter(|id| !known.contains(id)) else {
            continue;
        };
        if matches!(&*namespace, DEFAULT_NAMESPACE | "istio-system") || namespace.contains('*') {
            continue;
        }
        let impact = if candidates.contains(&name) {
            Routing
        } else {
            Behavior
        };
        let consequence = format!(
            "this names the namespace `{namespace}`, but objects without one are put in \
             `default`; pass --namespace {namespace}, or --namespace default if that is right"
        );
        field.differs(impact, &consequence);
    }
}

/// What a principal, a Service's host or a reference names. A whole namespace has an empty name.
fn reference(field: Field<'_>) -> Option<Id> {
    let (value, parent) = (field.peek_text()?, field.parent()?);
    if field.is_named("namespace") || (parent.is_list() && parent.is_named("namespaces")) {
        let name = parent.peek("name").and_then(Field::peek_text);
        return Some(Id::new(value, name.unwrap_or_default()));
    }
    let split = |separator| value.split(separator).collect::<Vec<_>>();
    match (&split('/')[..], &split('.')[..]) {
        ([_, "ns", namespace, "sa", name], _) | (_, [name, namespace, "svc", ..]) => {
            Some(Id::new(namespace, name))
        }
        _ => None,
    }
}
