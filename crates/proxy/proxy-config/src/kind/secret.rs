//! The `Secret` kind: a certificate with its key, trusted CAs, or any values.

use std::collections::BTreeMap;
use std::sync::Arc;

use proxy_syntax::suggest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind, Spec};
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::{Metadata, Resource, ResourceId};
use crate::policy::headers::secret::HeaderSecretSpec;
use crate::policy::headers::template::VALUE_BYTES_MAX;
use crate::policy::tls::managed::AcmeSpec;
use crate::policy::tls::{CaSource, CertificateSource, SecretLookup, SecretReference, SecretUse};
use crate::validation::Validator;
use crate::value::name::{Name, ResourceName};
use crate::value::pem::{CertificatePem, PrivateKey};
use crate::value::secret::{
    KEY_REMEDY, SECRET_BYTES_MAX, SecretValue, SecretValueRef, SecretValueSource, Shape,
    is_valid_key,
};

/// The maximum number of values in one Secret.
const VALUES_MAX: usize = 1000;
/// The maximum of version 0.3. More values get half the bytes, so that they fit into one resource
/// with their keys and seals.
const FULL_SIZE_VALUES_MAX: usize = 256;

/// A certificate with its private key, a bundle of trusted CAs, or values such as passwords, for
/// resources in the same namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretSpec {
    /// The certificate in PEM, followed by its intermediates. Requires `private_key`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_chain: Option<CertificatePem>,
    /// The certificate's unencrypted key in PEM. It is sealed before it is stored and only ever
    /// returned sealed. The sealed form can be applied again under the same name and namespace.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_key: Option<PrivateKey>,
    /// Trusted CAs in PEM. Cannot be combined with the other fields.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_ca: Option<CertificatePem>,
    /// Values for Settings and headers, by key: at most 256 with 512 KiB in total, or 1000 with
    /// 256 KiB. Each is sealed like `private_key`. Cannot be combined with the other fields.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub values: BTreeMap<String, SecretValue>,
}

impl ResourceKind for SecretSpec {
    const KIND: Kind = Kind::Secret;
    type Compiled = Self;

    fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
        let Self {
            certificate_chain,
            private_key,
            trusted_ca,
            values,
        } = self;
        at.field("nodes").reject_if(
            metadata.nodes.is_some(),
            "a Secret is available wherever it is used; remove `nodes`",
        );
        match (certificate_chain, private_key, trusted_ca) {
            (None, None, None) if !values.is_empty() => validate_values(values, at.field("values")),
            _ if !values.is_empty() => at
                .field("values")
                .reject("a Secret has one use; put the values into a separate Secret"),
            (Some(_), Some(_), None) | (None, None, Some(_)) => {}
            (None, None, None) => at.reject(
                "the Secret is empty; set `certificate_chain` and `private_key`, or `trusted_ca`, \
                 or `values`",
            ),
            (_, _, Some(_)) => at
                .field("trusted_ca")
                .reject("a Secret has one use; put the CAs into a separate Secret"),
            (None, Some(_), None) => at
                .field("certificate_chain")
                .reject("required with `private_key`; add the certificate"),
            (Some(_), None, None) => at.field("private_key").reject(
                "required with `certificate_chain`; add the key, or use `trusted_ca` for CAs",
            ),
        }
    }

    fn references(&self, _: &Arc<str>) -> Vec<Dependency<'_>> {
        Vec::new()
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Self> {
        Some(self.clone())
    }
}

fn validate_values(values: &BTreeMap<String, SecretValue>, at: Validator<'_>) {
    at.max_entries(values.len(), VALUES_MAX, "split the Secret");
    // The key is not quoted, because it may be a misplaced value.
    at.reject_if(
        !values.keys().all(|key| is_valid_key(key)),
        format_args!("a key is invalid; {KEY_REMEDY}"),
    );
    let bytes: usize = values.values().map(SecretValue::len).sum();
    let limit = match values.len() {
        0..=FULL_SIZE_VALUES_MAX => SECRET_BYTES_MAX,
        _ => SECRET_BYTES_MAX / 2,
    };
    at.reject_if(
        bytes > limit,
        format_args!(
            "they have {bytes} bytes, more than the limit of {} KiB; split the Secret",
            limit >> 10
        ),
    );
}

pub(crate) fn dependency_on<'a>(
    name: &'a Name,
    path: String,
    namespace: &Arc<str>,
) -> Dependency<'a> {
    Dependency {
        target: secret_id(name, namespace),
        written: name,
        path,
        is_namespace_local: true,
        rules: Vec::new(),
    }
}

pub(crate) fn secret_id(name: &Name, namespace: &Arc<str>) -> ResourceId {
    ResourceId {
        kind: Kind::Secret,
        name: name.within(namespace),
    }
}

/// Requires that the Secret has a value under `key`, in which `check` finds no problem.
fn require_value<'a>(
    dependency: Dependency<'a>,
    key: &'a str,
    check: fn(&SecretValue) -> Option<&'static str>,
) -> Dependency<'a> {
    dependency.require(move |_, secret| {
        let Spec::Secret(SecretSpec { values, .. }) = &secret.spec else {
            return None;
        };
        if let Some(value) = values.get(key) {
            return check(value).map(|problem| format!("`{key}` of {} {problem}", secret.id()));
        }
        let remedy = match Vec::from_iter(values.keys().map(String::as_str)) {
            known if known.is_empty() => "use a Secret with `values`".to_owned(),
            known => suggest(key, &known),
        };
        Some(format!("{} has no value `{key}`; {remedy}", secret.id()))
    })
}

/// Why a variable cannot hold `value`.
pub(crate) fn variable_problem(value: &SecretValue) -> Option<&'static str> {
    (value.shape() == Shape::Binary)
        .then_some("has a NUL byte, which a variable cannot hold; save it as UTF-8, or use a file")
}

impl SecretValueRef {
    /// The dependency of a field that takes any bytes.
    pub(crate) fn dependency(&self, path: String, namespace: &Arc<str>) -> Dependency<'_> {
        require_value(
            dependency_on(&self.secret, path, namespace),
            &self.key,
            |_| None,
        )
    }

    /// The dependency of a field that takes the values in which `check` finds no problem.
    pub(crate) fn checked_dependency(
        &self,
        path: String,
        namespace: &Arc<str>,
        check: fn(&SecretValue) -> Option<&'static str>,
    ) -> Dependency<'_> {
        require_value(
            dependency_on(&self.secret, path, namespace),
            &self.key,
            check,
        )
    }

    /// The dependency of an environment variable.
    pub(crate) fn variable_dependency(&self, path: String, namespace: &Arc<str>) -> Dependency<'_> {
        let dependency = dependency_on(&self.secret, path, namespace);
        require_value(dependency, &self.key, variable_problem)
    }

    pub(crate) fn resolve(&self, context: &CompileContext<'_>) -> Option<SecretValueSource> {
        context.value(&self.secret, &self.key)
    }
}

/// The dependencies of header values, each given with the path of its field.
pub fn header_dependencies<'a>(
    headers: Vec<(String, &'a HeaderSecretSpec)>,
    namespace: &Arc<str>,
) -> impl Iterator<Item = Dependency<'a>> {
    headers.into_iter().map(|(path, header)| {
        let dependency = dependency_on(&header.secret, path, namespace);
        require_value(dependency, &header.key, |value| {
            (value.shape() != Shape::Line || value.len() > VALUE_BYTES_MAX).then_some(
                "is not a valid header value; use one line of up to 8 KiB of visible ASCII \
                 characters, without leading or trailing spaces",
            )
        })
    })
}

/// The dependency on the TSIG key of the ACME settings at `path`, if they have one.
pub(crate) fn tsig_dependency<'a>(
    acme: Option<&'a AcmeSpec>,
    path: &str,
    namespace: &Arc<str>,
) -> Option<Dependency<'a>> {
    let key = &acme?.dns.as_ref()?.rfc2136.as_ref()?.key;
    let path = format!("{path}.dns.rfc2136.key");
    Some(key.checked_dependency(path, namespace, |value| {
        (value.shape() != Shape::Line)
            .then_some("is not one line of base64; use only the `secret` of the TSIG key")
    }))
}

/// The dependency on a Secret that a `tls` field refers to.
pub(crate) fn secret_dependency<'a>(
    reference: SecretReference<'a>,
    namespace: &Arc<str>,
) -> Dependency<'a> {
    let SecretReference { path, name, usage } = reference;
    let dependency = dependency_on(name, path, namespace);
    dependency.require(move |_, secret| {
        let Spec::Secret(spec) = &secret.spec else {
            return None;
        };
        let problem = match usage {
            SecretUse::Certificate if !spec.values.is_empty() => {
                "has values, but a certificate with its key is needed; use another Secret"
            }
            SecretUse::Certificate
                if spec.certificate_chain.is_none() || spec.private_key.is_none() =>
            {
                "has CAs, but a certificate with its key is needed; use another Secret"
            }
            SecretUse::TrustedCa if spec.trusted_ca.is_none() => {
                "has no CAs; use a Secret with `trusted_ca`, or a file"
            }
            SecretUse::Certificate | SecretUse::TrustedCa => return None,
        };
        Some(format!("{} {problem}", secret.id()))
    })
}

impl SecretLookup for CompileContext<'_> {
    fn has_changed(&self, name: &Name) -> bool {
        let id = secret_id(name, self.resource.namespace());
        self.changes.contains(&id)
    }

    fn certificate(&self, name: &Name) -> Option<CertificateSource> {
        let name = name.within(self.resource.namespace());
        let secret = self.outputs.get::<SecretSpec>(&name)?;
        Some(CertificateSource::Secret {
            name,
            certificate_chain: secret.certificate_chain.clone()?,
            private_key: secret.private_key.clone()?,
        })
    }

    fn trusted_ca(&self, name: &Name) -> Option<CaSource> {
        let name = name.within(self.resource.namespace());
        let secret = self.outputs.get::<SecretSpec>(&name)?;
        let trusted_ca = secret.trusted_ca.as_ref()?.text().clone();
        Some(CaSource::Secret { name, trusted_ca })
    }

    fn value(&self, name: &Name, key: &str) -> Option<SecretValueSource> {
        let name = name.within(self.resource.namespace());
        let secret = self.outputs.get::<SecretSpec>(&name)?;
        Some(SecretValueSource {
            name,
            key: key.to_owned(),
            value: secret.values.get(key)?.clone(),
        })
    }
}

impl Resource {
    /// What a data key protects in a Secret: its private key and the ciphertext of each sealed
    /// value, with the names that they are bound to. Any other resource has none.
    pub fn sealed_parts_mut(&mut self) -> Vec<(ResourceName, &mut PrivateKey)> {
        let name = self.name();
        let Spec::Secret(spec) = &mut self.spec else {
            return Vec::new();
        };
        let private_key = spec.private_key.as_mut().map(|key| (name.clone(), key));
        let values = spec.values.iter_mut();
        let values = values.filter_map(|(key, value)| value.ciphertext_mut(&name, key));
        values.chain(private_key).collect()
    }

    /// Whether `test` holds for any of the [sealed parts](Self::sealed_parts_mut).
    pub fn any_sealed_part(&self, test: impl Fn(&ResourceName, &PrivateKey) -> bool) -> bool {
        self.kind() == Kind::Secret
            && (self.clone().sealed_parts_mut().iter()).any(|(name, part)| test(name, part))
    }

    /// Replaces each of this Secret's values with that of `stored` if they differ only in their
    /// encryption. Any other resource is returned unchanged.
    #[must_use]
    pub fn with_values_of(mut self, stored: &Self) -> Self {
        if let (Spec::Secret(own), Spec::Secret(held)) = (&mut self.spec, &stored.spec) {
            for (key, value) in &mut own.values {
                if let Some(held) = held.values.get(key).filter(|held| held.is_same_as(value)) {
                    value.clone_from(held);
                }
            }
        }
        self
    }

    /// This earlier version of a Secret, with whatever `current` has replaced since. It keeps the
    /// values that `current` lacks, because the config of its time needs them.
    #[must_use]
    pub fn rotated_to(mut self, current: &Self) -> Self {
        if let (Spec::Secret(own), Spec::Secret(held)) = (&mut self.spec, &current.spec) {
            if own.certificate_chain.is_some() && held.certificate_chain.is_some()
                || own.trusted_ca.is_some() && held.trusted_ca.is_some()
            {
                own.clone_from(held);
            } else if !own.values.is_empty() {
                own.values.extend(held.values.clone());
            }
        }
        self
    }

    /// Replaces this Secret's private key with that of `stored` if both have the same certificate,
    /// which has only one key. Any other resource is returned unchanged.
    #[must_use]
    pub fn with_key_of(mut self, stored: &Self) -> Self {
        if let (Spec::Secret(own), Spec::Secret(held)) = (&mut self.spec, &stored.spec)
            && own.private_key.is_some()
            && held.private_key.is_some()
            && own.certificate_chain == held.certificate_chain
        {
            own.private_key.clone_from(&held.private_key);
        }
        self
    }

    /// The canonical JSON for display, with any unsealed private key or value redacted.
    pub fn redacted_json(&self) -> Vec<u8> {
        let Spec::Secret(spec) = &self.spec else {
            return self.canonical_json();
        };
        let mut spec = SecretSpec {
            private_key: spec.private_key.as_ref().map(PrivateKey::redacted),
            ..spec.clone()
        };
        for value in spec.values.values_mut().filter(|it| it.plain().is_some()) {
            *value = value.redacted();
        }
        let redacted = Self {
            spec: Spec::Secret(spec),
            ..self.clone()
        };
        redacted.canonical_json()
    }
}
