//! The filters of a rule.

use serde_json::{Value, json};

use super::backends::{Backends, Usage};
use crate::field::Field;
use crate::finding::Impact::{Routing, Security};
use crate::kubernetes::http::{HeaderEdits, Origins, Side, cors};
use crate::kubernetes::read::{Map, compact, keyword, number, port, required, text, texts};
use crate::kubernetes::route::{Mirror, REFUSES};
use crate::value;

#[derive(Debug, Default)]
pub(super) struct Filters {
    pub(super) headers: HeaderEdits,
    pub(super) rewrite: Map,
    pub(super) redirect: Option<Redirect>,
    pub(super) mirrors: Vec<Mirror>,
    /// Skein's own filters.
    pub(super) chain: Vec<Value>,
    /// The API forbids skipping a filter, so the rule must refuse its requests.
    pub(super) is_incomplete: bool,
}

/// A redirect, whose port depends on the listener.
#[derive(Debug, Clone)]
pub(super) struct Redirect {
    scheme: Option<String>,
    host: Option<String>,
    port: Option<u16>,
    /// The path and the status.
    fields: Map,
}

/// How clients reach a listener.
#[derive(Debug, Clone, Copy)]
pub(super) struct Origin {
    pub(super) scheme: &'static str,
    pub(super) port: u16,
}

fn default_port(scheme: &str) -> u16 {
    if scheme == "https" { 443 } else { 80 }
}

impl Redirect {
    fn read(field: Field<'_>) -> Self {
        let mut fields = path_change(field);
        let code = number(field, "status_code").unwrap_or(302);
        fields.insert("code".into(), code.into());
        Self {
            scheme: text(field, "scheme").map(str::to_ascii_lowercase),
            host: text(field, "hostname").map(str::to_owned),
            port: port(field, "port"),
            fields,
        }
    }

    /// Without a port, the API takes the default of the new scheme, or else the listener's port.
    /// Skein keeps the port of the request's host, unless the host is replaced.
    pub(super) fn to_json(&self, origin: Option<Origin>) -> Map {
        let scheme = self.scheme.as_deref();
        let wanted = self
            .port
            .or_else(|| scheme.map(default_port))
            .or_else(|| origin.map(|it| it.port));
        let default = scheme
            .or_else(|| origin.map(|it| it.scheme))
            .map(default_port);
        let is_request_default = origin.is_none_or(|it| it.port == default_port(it.scheme));
        let is_implied = match self.host {
            Some(_) => wanted == default,
            None => {
                (scheme.is_none() && self.port.is_none())
                    || (is_request_default && wanted == default)
            }
        };
        let mut redirect = compact(
            json!({ "scheme": scheme, "host": self.host, "port": wanted.filter(|_| !is_implied) }),
        );
        redirect.extend(self.fields.clone());
        redirect
    }
}

impl Filters {
    pub(super) fn add<'a>(
        &mut self,
        filter: Field<'a>,
        usage: Usage<'_>,
        backends: &mut Backends<'a>,
    ) {
        let kind = required(filter, "type", text(filter, "type")).unwrap_or_default();
        // Each type has its settings in the field of the same name.
        let settings = filter.get(kind).unwrap_or(filter);
        match kind {
            "RequestHeaderModifier" => self.edit_headers(settings, Side::Request),
            "ResponseHeaderModifier" => self.edit_headers(settings, Side::Response),
            "RequestRedirect" => self.redirect = Some(Redirect::read(settings)),
            "URLRewrite" => {
                self.rewrite.extend(path_change(settings));
                self.rewrite
                    .extend(compact(json!({ "host": text(settings, "hostname") })));
            }
            "RequestMirror" => self.mirrors.extend(mirror(settings, usage, backends)),
            "CORS" => {
                let literal = texts(settings, "allow_origins")
                    .into_iter()
                    .map(str::to_owned)
                    .collect();
                let max_age = number(settings, "max_age")
                    .map(|it| value::duration(std::time::Duration::from_secs(it)));
                self.chain.extend(cors(
                    settings,
                    Origins {
                        literal,
                        patterns: Vec::new(),
                    },
                    max_age,
                ));
            }
            "ExternalAuth" => match external_auth(settings, usage, backends) {
                Some(converted) => self.chain.push(converted),
                None => {
                    settings.same();
                    self.is_incomplete = true;
                }
            },
            _ => {
                filter.dropped(
                    Routing,
                    &format!(
                        "Skein has no such filter, so {REFUSES}; replace it with a built-in filter"
                    ),
                );
                self.is_incomplete = true;
            }
        }
    }

    fn edit_headers(&mut self, field: Field<'_>, side: Side) {
        for operation in ["set", "add"] {
            for header in field.list(operation) {
                let name = text(header, "name").unwrap_or_default();
                // Values are plain text here, and templates in Skein.
                let template = text(header, "value").unwrap_or_default().replace('%', "%%");
                self.headers.write(header, side, operation, name, &template);
            }
        }
        field
            .list("remove")
            .into_iter()
            .for_each(|header| self.headers.remove(side, header));
    }
}

fn path_change(parent: Field<'_>) -> Map {
    let Some(path) = parent.get("path") else {
        return Map::new();
    };
    let (key, name) = match text(path, "type") {
        Some("ReplaceFullPath") => ("path", "replace_full_path"),
        Some("ReplacePrefixMatch") => ("path_prefix", "replace_prefix_match"),
        _ => {
            path.invalid("unknown type", "use ReplaceFullPath or ReplacePrefixMatch");
            return Map::new();
        }
    };
    let mut replacement = text(path, name).unwrap_or("/");
    // A prefix is made of whole segments, so `/new/` replaces it like `/new`.
    if key == "path_prefix" && replacement.len() > 1 {
        replacement = replacement.strip_suffix('/').unwrap_or(replacement);
    }
    compact(json!({ key: replacement }))
}

fn mirror<'a>(field: Field<'a>, usage: Usage<'_>, backends: &mut Backends<'a>) -> Option<Mirror> {
    let fraction = number(field, "fraction.numerator").map(|numerator| {
        100.0 * numerator as f64
            / number(field, "fraction.denominator").unwrap_or(100).max(1) as f64
    });
    let percent = field.get("percent").and_then(Field::float).or(fraction);
    let reference = required(field, "backendRef", field.get("backend_ref"))?;
    let target = backends.target(reference, usage, "no copies are sent")?;
    Some(Mirror {
        target,
        percent,
        keep_host: true,
    })
}

fn external_auth<'a>(
    field: Field<'a>,
    usage: Usage<'_>,
    backends: &mut Backends<'a>,
) -> Option<Value> {
    let is_grpc = keyword(field, "protocol").as_deref() == Some("GRPC");
    let reference = required(field, "backendRef", field.get("backend_ref"))?;
    let target = backends.target(
        reference,
        Usage {
            is_mesh: false,
            is_http2: is_grpc,
            ..usage
        },
        REFUSES,
    )?;
    let upstream_headers = texts(field, "http.allowed_response_headers");
    if !is_grpc && upstream_headers.is_empty() {
        field.differs(
            Security,
            "the upstream gets no headers from the authorization service, and a client's own are \
             kept; list them in `allowedResponseHeaders`",
        );
    }
    let request_headers = ["grpc", "http"].map(|it| texts(field, &format!("{it}.allowed_headers")));
    let max_size = number(field, "forward_body.max_size").filter(|size| *size > 0);
    let settings = compact(json!({
        "cluster": target.id.to_string(),
        "protocol": is_grpc.then_some("grpc"),
        "path_prefix": text(field, "http.path"),
        "request_headers": request_headers.concat(),
        "upstream_headers": upstream_headers,
        "body": max_size.map(|size| json!({ "max_size": value::size(size) })),
    }));
    Some(json!({ "ext_authz": settings }))
}
