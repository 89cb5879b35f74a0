//! Which references are allowed across namespaces, and which objects need protection that is lost.

use std::collections::BTreeSet;

use crate::field::Field;
use crate::finding::Impact;
use crate::kubernetes::object::{GATEWAY_API_GROUP, Id, Object};
use crate::kubernetes::read::{required, text};

/// The object that holds a reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Referrer<'s> {
    pub(super) kind: &'s str,
    pub(super) namespace: &'s str,
}

#[derive(Debug)]
struct Grant<'a> {
    from: Referrer<'a>,
    namespace: String,
    kind: String,
    name: Option<&'a str>,
}

#[derive(Debug, Default)]
pub(super) struct Grants<'a> {
    grants: Vec<Grant<'a>>,
    /// The kinds and names that an implementation's own access policy targets.
    unprotected: BTreeSet<(&'a str, Id)>,
}

impl<'a> Grants<'a> {
    pub(super) fn read(objects: &[&Object<'a>], unconverted: &[Object<'a>]) -> Self {
        let mut all = Self::default();
        for (object, spec) in objects.iter().filter_map(|it| Some((it, it.spec(&[])?))) {
            spec.known(&[
                "from.kind",
                "from.namespace",
                "to.group",
                "to.kind",
                "to.name",
            ]);
            let word = |field, name| text(field, name).unwrap_or_default();
            for from in spec.list("from") {
                if word(from, "group") != GATEWAY_API_GROUP {
                    continue;
                }
                all.grants
                    .extend(spec.list("to").into_iter().map(|to| Grant {
                        from: Referrer {
                            kind: word(from, "kind"),
                            namespace: word(from, "namespace"),
                        },
                        namespace: object.id.namespace.clone(),
                        kind: kind_of(to, ""),
                        name: text(to, "name"),
                    }));
            }
        }
        for policy in unconverted.iter().filter(|it| it.is_access_policy()) {
            let targets = [
                policy.field.list("spec.target_refs"),
                policy.field.list("spec.target_ref"),
            ];
            all.unprotected
                .extend(targets.concat().into_iter().filter_map(|target| {
                    Some((
                        text(target, "kind")?,
                        Id::new(&policy.id.namespace, text(target, "name")?),
                    ))
                }));
        }
        all
    }

    pub(super) fn lacks_protection(&self, kind: &'a str, id: &Id) -> bool {
        self.unprotected.contains(&(kind, id.clone()))
    }

    /// The object of `kind` that `reference` names. If no ReferenceGrant allows the reference, it
    /// is reported with `consequence`.
    pub(super) fn resolve(
        &self,
        reference: Field<'_>,
        kind: &str,
        from: Referrer<'_>,
        consequence: &str,
    ) -> Option<Id> {
        let name = required(reference, "name", text(reference, "name"))?;
        let id = Id::new(text(reference, "namespace").unwrap_or(from.namespace), name);
        let allows = |grant: &Grant<'_>| {
            grant.from == from
                && grant.namespace == id.namespace
                && grant.kind == kind
                && grant.name.is_none_or(|it| it == name)
        };
        if id.namespace != from.namespace && !self.grants.iter().any(allows) {
            let text = format!(
                "no ReferenceGrant in the input allows the use of {kind} `{id}`, so \
                 {consequence}; import the grant too"
            );
            reference.dropped(Impact::Security, &text);
            return None;
        }
        Some(id)
    }
}

/// The kind that a reference names, with its group unless that is the core API.
pub(super) fn kind_of(reference: Field<'_>, default: &str) -> String {
    let kind = text(reference, "kind").unwrap_or(default);
    match text(reference, "group") {
        None | Some("core") => kind.to_owned(),
        Some(group) => format!("{kind}.{group}"),
    }
}
