//! How the peer's certificate is verified.

use proxy_config::{Fingerprint, SubjectName};

use super::material;
use crate::envoy::context::Context;
use crate::envoy::read::{Lost, Read, lost, parses, push_new};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security};

/// A `CertificateValidationContext`.
#[derive(Default)]
pub(super) struct Validation {
    pub(super) trusted_ca: Option<String>,
    pub(super) names: Vec<String>,
    pub(super) pins: Vec<String>,
}

impl Validation {
    /// Reads whichever form of validation context a `CommonTlsContext` has.
    pub(super) fn of<'a>(common: Field<'a>, cx: &mut Context<'a, '_>) -> Result<Self, Lost> {
        let mut validation = Self::default();
        let parent = common.get("combined_validation_context").unwrap_or(common);
        let inline = parent
            .get("default_validation_context")
            .or_else(|| common.get("validation_context"));
        let from_inline = inline.map_or(Ok(()), |context| validation.merge(context, "ca", cx));
        if let Some(reference) = parent.get("validation_context_sds_secret_config") {
            let (name, context) = material::resolve(reference, "validation_context", cx)?;
            validation.merge(context, name, cx)?;
        }
        from_inline.map(|()| validation)
    }

    fn merge<'a>(
        &mut self,
        context: Field<'a>,
        name: &str,
        cx: &mut Context<'a, '_>,
    ) -> Result<(), Lost> {
        context.same_all(&[
            "watched_directory",
            "system_root_certs",
            "only_verify_leaf_cert_crl",
        ]);
        context.drop_all(&[
            (
                "max_verify_depth",
                Behavior,
                "the length of a chain cannot be configured",
            ),
            (
                "suppress_client_ca_list",
                Behavior,
                "the handshake cannot be configured",
            ),
        ]);
        context.drop_flag(
            "allow_expired_certificate",
            true,
            Routing,
            "expired certificates are rejected",
        );
        if context.keyword_of("trust_chain_verification").as_deref() == Some("ACCEPT_UNTRUSTED") {
            context.drop_each(
                &["trust_chain_verification"],
                Routing,
                "untrusted certificates are rejected",
            );
        }
        context.drop_flag(
            "require_signed_certificate_timestamp",
            true,
            Security,
            "timestamps are not checked",
        );
        let has_other_checks = context.lacks_support(
            &[
                "crl",
                "verify_certificate_spki",
                "custom_validator_config",
                "ca_certificate_provider_instance",
            ],
            Security,
            "Skein cannot make this check, so no connection is made; verify by CA and name",
        );
        let (names, pins) = (self.add_names(context), self.add_pins(context));
        if let Some(source) = context.get("trusted_ca") {
            self.trusted_ca = Some(material::trusted_ca(source, name, cx)?);
        }
        if has_other_checks {
            Err(Lost)
        } else {
            names.and(pins)
        }
    }

    fn add_names(&mut self, context: Field<'_>) -> Result<(), Lost> {
        let mut matchers = context.list("match_typed_subject_alt_names");
        // Envoy ignores the older fields if the typed one is set.
        if matchers.is_empty() {
            matchers = context.list("match_subject_alt_names");
            matchers.extend(context.list("verify_subject_alt_name"));
        }

        for &matcher in &matchers {
            match subject_name(matcher) {
                Some(name) => push_new(&mut self.names, name),
                None => matcher.dropped(
                    Routing,
                    "only exact hosts, addresses and URIs, and prefixes of URIs, can be matched, \
                     so these peers are rejected; list their names",
                ),
            }
        }
        // An empty list would accept every name.
        if self.names.is_empty() && !matchers.is_empty() {
            Err(Lost)
        } else {
            Ok(())
        }
    }

    fn add_pins(&mut self, context: Field<'_>) -> Result<(), Lost> {
        for pin in context.list("verify_certificate_hash") {
            let hash = pin.text().and_then(|text| text.parse::<Fingerprint>().ok());
            let consequence = "not a SHA-256 hash, so no connection is made; correct it";
            let hash = hash.ok_or_else(|| lost(pin, Security, consequence))?;
            push_new(&mut self.pins, hash.to_string());
        }
        Ok(())
    }
}

/// Converts a `SubjectAltNameMatcher`, a `StringMatcher`, or the plain name of v2.
fn subject_name(field: Field<'_>) -> Option<String> {
    let kind = field.keyword_of("san_type");
    let matcher = field.get("matcher").unwrap_or(field);
    matcher.same_all(&["ignore_case"]);
    let name = match matcher.text_of("prefix") {
        Some(prefix) => format!("{prefix}*"),
        None if matcher.is_map() => matcher
            .text_of("exact")
            .filter(|it| !it.contains('*'))?
            .to_owned(),
        None => matcher.text()?.to_owned(),
    };
    // Skein infers the type from the text.
    let inferred = if name.contains("://") {
        "URI"
    } else if parses::<std::net::IpAddr>(&name) {
        "IP_ADDRESS"
    } else {
        "DNS"
    };
    (kind.is_none_or(|kind| kind == inferred) && parses::<SubjectName>(&name)).then_some(name)
}
