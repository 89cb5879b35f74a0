//! The `Secret` kind: a certificate with its key, or trusted CAs.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind, Spec};
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::{Metadata, Resource, ResourceId};
use crate::policy::tls::{CaSource, CertificateSource, SecretLookup, SecretReference, SecretUse};
use crate::validation::Validator;
use crate::value::name::Name;
use crate::value::pem::{CertificatePem, PrivateKey};

/// A certificate with its private key, or a bundle of trusted CAs, for listeners and clusters in
/// the same namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretSpec {
    /// The certificate in PEM, followed by its intermediates. Requires `private_key`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_chain: Option<CertificatePem>,
    /// The certificate's unencrypted key in PEM. It is sealed before it is stored and only ever
    /// returned sealed. The sealed form can be applied again under the same name.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_key: Option<PrivateKey>,
    /// Trusted CAs in PEM. Cannot be combined with the other two fields.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_ca: Option<CertificatePem>,
}

impl ResourceKind for SecretSpec {
    const KIND: Kind = Kind::Secret;
    type Compiled = Self;

    fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
        let Self {
            certificate_chain,
            private_key,
            trusted_ca,
        } = self;
        at.field("nodes").reject_if(
            metadata.nodes.is_some(),
            "a Secret is available wherever it is used; remove `nodes`",
        );
        match (certificate_chain, private_key, trusted_ca) {
            (Some(_), Some(_), None) | (None, None, Some(_)) => {}
            (None, None, None) => at.reject(
                "the Secret is empty; set `certificate_chain` and `private_key`, or `trusted_ca`",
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

/// The dependency on a Secret that a `tls` field refers to.
pub(crate) fn secret_dependency<'a>(
    reference: SecretReference<'a>,
    namespace: &Arc<str>,
) -> Dependency<'a> {
    let SecretReference { path, name, usage } = reference;
    let dependency = Dependency {
        target: ResourceId {
            kind: Kind::Secret,
            name: name.within(namespace),
        },
        written: name,
        path,
        is_namespace_local: true,
        rules: Vec::new(),
    };
    dependency.require(move |_, secret| {
        let Spec::Secret(spec) = &secret.spec else {
            return None;
        };
        let problem = match usage {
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
}

impl Resource {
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

    /// The canonical JSON for display, with any unsealed private key redacted.
    pub fn redacted_json(&self) -> Vec<u8> {
        let Spec::Secret(spec) = &self.spec else {
            return self.canonical_json();
        };
        let spec = SecretSpec {
            private_key: spec.private_key.as_ref().map(PrivateKey::redacted),
            ..spec.clone()
        };
        let redacted = Self {
            spec: Spec::Secret(spec),
            ..self.clone()
        };
        redacted.canonical_json()
    }
}
