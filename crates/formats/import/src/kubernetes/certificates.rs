//! Certificates and CAs from Kubernetes Secrets and ConfigMaps. One that is in the input becomes a
//! Secret. For any other, the config names files, since a reference to a missing Secret is invalid.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::builder::Builder;
use super::object::Id;
use super::read::compact;
use crate::field::Field;
use crate::finding::Impact::Behavior;

const DIRECTORY: &str = "/etc/skein/tls";

/// A reference to a Secret or a ConfigMap.
#[derive(Debug)]
pub(crate) struct Credential<'a> {
    pub(crate) origin: Field<'a>,
    pub(crate) id: Id,
    pub(crate) is_config_map: bool,
}

impl Credential<'_> {
    /// The `CertificateSpec` for a resource in `namespace`.
    pub(crate) fn certificate(&self, namespace: &str, builder: &mut Builder<'_>) -> Value {
        let chain = self.entry(&["tls.crt", "cert"], builder);
        if let Some((chain, key)) = chain.zip(self.entry(&["tls.key", "key"], builder)) {
            let content = json!({ "certificate_chain": chain, "private_key": key });
            return json!(self.secret(namespace, &self.id.name, content, builder));
        }
        let directory = self.directory("tls.crt and tls.key");
        json!({
            "certificate_chain": format!("{directory}/tls.crt"),
            "private_key": format!("{directory}/tls.key"),
        })
    }

    /// The CAs in PEM, if they are in the input.
    pub(crate) fn ca(&self, builder: &mut Builder<'_>) -> Option<String> {
        self.entry(&["ca.crt", "cacert"], builder)
    }

    /// The `trusted_ca` for a resource in `namespace`, with the CAs of all `sources`.
    pub(crate) fn trusted_ca(
        sources: &[Self],
        namespace: &str,
        builder: &mut Builder<'_>,
    ) -> Option<String> {
        let first = sources.first()?;
        let bundles: Option<Vec<_>> = sources.iter().map(|it| it.ca(builder)).collect();
        Some(match bundles {
            Some(bundles) => {
                let name = format!("{}-ca", first.id.name.trim_end_matches("-ca"));
                first.secret(
                    namespace,
                    &name,
                    json!({ "trusted_ca": bundles.concat() }),
                    builder,
                )
            }
            None if sources.len() == 1 => format!("{}/ca.crt", first.directory("ca.crt")),
            None => format!("{}/ca.crt", first.directory("all listed CAs as ca.crt")),
        })
    }

    /// The first of `keys` that the object has, ending with a newline.
    fn entry(&self, keys: &[&str], builder: &mut Builder<'_>) -> Option<String> {
        let object = match self.is_config_map {
            true => *builder.inventory.config_maps.get(&self.id)?,
            false => *builder.inventory.secrets.get(&self.id)?,
        };
        let find = |section: &str| {
            let section = object.get(section)?;
            keys.iter().find_map(|key| section.get(key))
        };
        let plain = find(if self.is_config_map {
            "data"
        } else {
            "string_data"
        });
        let text = match plain {
            Some(field) => field.text()?.to_owned(),
            None => {
                let field = find("data")?;
                let digits: String = field.text()?.split_whitespace().collect();
                let decoded = STANDARD.decode(digits).ok();
                let text = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
                if text.is_none() {
                    field.invalid("this is not PEM text in base64", "correct the value");
                }
                text?
            }
        };
        builder.used_secrets.insert(self.id.clone());
        // cert-manager leaves entries empty until it has issued the certificate.
        Some(text.trim())
            .filter(|text| !text.is_empty())
            .map(|text| format!("{text}\n"))
    }

    /// Writes a Secret, once per namespace, and returns its name.
    fn secret(
        &self,
        namespace: &str,
        wanted: &str,
        content: Value,
        builder: &mut Builder<'_>,
    ) -> String {
        let key = (namespace.to_owned(), content.to_string());
        if let Some(name) = builder.secrets.get(&key) {
            return name.clone();
        }
        let id = Id::new(namespace, &builder.output.name("Secret", namespace, wanted));
        let mut secret = compact(
            json!({ "kind": "Secret", "namespace": id.namespace_field(), "name": id.name }),
        );
        secret.extend(compact(content));
        builder.output.add(self.origin, secret.into());
        builder.secrets.insert(key, id.name.clone());
        id.name
    }

    /// Where the user must put `files`.
    fn directory(&self, files: &str) -> String {
        let is_unsafe = |c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c);
        let part = |text: &str| text.replace(is_unsafe, "").replace("..", "_");
        let directory = format!(
            "{DIRECTORY}/{}/{}",
            part(&self.id.namespace),
            part(&self.id.name)
        );
        let text = format!(
            "the content of `{}` is not in the input; import it too, or put {files} in \
             {directory} on each node",
            self.id.name
        );
        self.origin.differs(Behavior, &text);
        directory
    }
}
