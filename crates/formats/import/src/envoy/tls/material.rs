//! Certificates, keys and CAs: files stay files, and inline PEM becomes a Secret.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use proxy_config::{CertificatePem, DEFAULT_NAMESPACE, FilePath, PrivateKey};
use serde_json::{Value, json};

use crate::envoy::context::Context;
use crate::envoy::read::{Lost, Read, extend, lost, parses, push_new};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Security};

/// Where a relative path is placed, since a node has no meaningful working directory.
const RELATIVE_BASE: &str = "/etc/skein";

/// The content of a `DataSource`.
enum Data {
    File(String),
    Inline(String),
}

impl Data {
    fn read(source: Field<'_>) -> Result<Self, Lost> {
        source.same_all(&["watched_directory"]);
        if let Some(path) = source.text_of("filename") {
            return Self::file(source, path);
        }
        let decoded =
            || String::from_utf8(STANDARD.decode(source.text_of("inline_bytes")?).ok()?).ok();
        let text = source
            .text_of("inline_string")
            .map(str::to_owned)
            .or_else(decoded);
        let consequence = "neither a file nor inline PEM, so no connection is made; use a file";
        text.map(Self::Inline)
            .ok_or_else(|| lost(source, Security, consequence))
    }

    fn file(source: Field<'_>, path: &str) -> Result<Self, Lost> {
        if path == "[redacted]" {
            let consequence = "a config dump hides the paths of keys, so no connection is made; \
                               write the path here";
            return Err(lost(source, Security, consequence));
        }
        let mut absolute = path.to_owned();
        if !path.starts_with('/') {
            absolute = format!("{RELATIVE_BASE}/{}", path.trim_start_matches("./"));
            let consequence =
                format!("paths must be absolute; copy the file to {absolute:?} on each node");
            source.differs(Behavior, &consequence);
        }
        if parses::<FilePath>(&absolute) {
            return Ok(Self::File(absolute));
        }
        Err(lost(
            source,
            Security,
            "not the path of a file, so no connection is made; correct it",
        ))
    }
}

/// The certificates of a `CommonTlsContext`.
pub(super) fn certificates<'a>(
    common: Field<'a>,
    cx: &mut Context<'a, '_>,
) -> Result<Vec<Value>, Lost> {
    let mut converted = Vec::new();
    for field in common.list("tls_certificates") {
        converted.push(certificate(field, "certificate", cx));
    }
    for reference in common.list("tls_certificate_sds_secret_configs") {
        let secret = resolve(reference, "tls_certificate", cx);
        converted.push(secret.and_then(|(name, field)| certificate(field, name, cx)));
    }
    let mut distinct = Vec::new();
    for certificate in converted {
        push_new(&mut distinct, certificate?);
    }
    Ok(distinct)
}

/// Finds the secret that an `SdsSecretConfig` names. Returns its name and its field `part`.
pub(super) fn resolve<'a>(
    reference: Field<'a>,
    part: &str,
    cx: &mut Context<'a, '_>,
) -> Result<(&'a str, Field<'a>), Lost> {
    let name = reference.text_of("name").unwrap_or_default();
    if let Some(field) = cx.secret(name).and_then(|secret| secret.get(part)) {
        reference.same_all(&["sds_config"]);
        return Ok((name, field));
    }
    let consequence = format!(
        "the input has no secret {name:?} with a `{part}`, so no connection is made; pass the SDS \
         file that defines it too"
    );
    Err(lost(reference, Security, &consequence))
}

fn certificate<'a>(field: Field<'a>, name: &str, cx: &mut Context<'a, '_>) -> Result<Value, Lost> {
    field.same_all(&["watched_directory"]);
    field.drop_all(&[
        ("ocsp_staple", Behavior, "OCSP responses are not stapled"),
        (
            "signed_certificate_timestamp",
            Behavior,
            "only timestamps in the certificate are sent",
        ),
    ]);
    let (Some(chain), Some(key), false) = (
        field.get("certificate_chain"),
        field.get("private_key"),
        field.has("password"),
    ) else {
        let consequence = "Skein needs a certificate chain and an unencrypted key in PEM, so no \
                           connection is made; convert them with openssl";
        return Err(lost(field, Security, consequence));
    };
    match (Data::read(chain), Data::read(key)) {
        (Ok(Data::File(chain)), Ok(Data::File(key))) => {
            Ok(json!({ "certificate_chain": chain, "private_key": key }))
        }
        (Ok(Data::Inline(chain)), Ok(Data::Inline(key)))
            if parses::<CertificatePem>(&chain) && parses::<PrivateKey>(&key) =>
        {
            field.differs(
                Behavior,
                "the output has this private key in a Secret; keep it private",
            );
            let content = json!({ "certificate_chain": chain, "private_key": key });
            Ok(json!(write_secret(field, name, content, cx)))
        }
        (Ok(_), Ok(_)) => Err(lost(
            field,
            Security,
            "the certificate and key must both be files or both be valid PEM (a config dump \
             redacts keys), so no connection is made; use files",
        )),
        _ => Err(Lost),
    }
}

/// Converts `trusted_ca` to a path or the name of a Secret.
pub(super) fn trusted_ca<'a>(
    source: Field<'a>,
    name: &str,
    cx: &mut Context<'a, '_>,
) -> Result<String, Lost> {
    match Data::read(source)? {
        Data::File(path) => Ok(path),
        Data::Inline(pem) if parses::<CertificatePem>(&pem) => {
            Ok(write_secret(source, name, json!({ "trusted_ca": pem }), cx))
        }
        Data::Inline(_) => Err(lost(
            source,
            Security,
            "not certificates in PEM, so no connection is made; correct them",
        )),
    }
}

/// Adds a Secret unless one with this content exists, and returns its name.
fn write_secret(
    origin: Field<'_>,
    wanted: &str,
    content: Value,
    cx: &mut Context<'_, '_>,
) -> String {
    let key = content.to_string();
    if let Some(name) = cx.written_secrets.get(&key) {
        return name.clone();
    }
    let name = cx.output.name("Secret", DEFAULT_NAMESPACE, wanted);
    let mut secret = json!({ "kind": "Secret", "name": name });
    extend(&mut secret, content);
    cx.output.add(origin, secret);
    cx.written_secrets.insert(key, name.clone());
    name
}
