//! Header values with variables, which have Envoy's names.
//!
//! The caller supplies the value of each variable. An expanded value can never contain a line
//! break.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use http::{HeaderName, HeaderValue};
use proxy_syntax::suggest;

use super::secret::SecretHeader;
use crate::policy::access_log::operator::{
    AddressOf, AddressPart, CertificateField, Operator, StandardField, TlsProperty,
};
use crate::value::http::HeaderText;
use crate::value::{ValueError, text_form};

/// A header whose expanded value is longer than this is not added.
pub(crate) const VALUE_BYTES_MAX: usize = 8 * 1024;

/// The value of a header, with variables in it: `%PROTOCOL%`, `%REQ(x-tenant)%`, and `%%` for one
/// percent sign.
#[derive(Debug, Clone)]
pub struct HeaderTemplate {
    text: Box<str>,
    value: Value,
}

#[derive(Debug, Clone)]
enum Value {
    /// The same for every request.
    Fixed(HeaderValue),
    Dynamic(Box<[Part]>),
    Secret(Arc<SecretHeader>),
}

#[derive(Debug, Clone)]
enum Part {
    Text(Box<str>),
    Variable(Variable),
}

/// A per-request value in a header template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Variable {
    /// The client's address, after skipping trusted proxies.
    ClientAddress,
    /// The address of the downstream peer.
    PeerAddress,
    /// The request's version, such as `HTTP/1.1`.
    Protocol,
    /// When the request arrived, in RFC 3339 format with milliseconds.
    StartTime,
    /// The virtual host that matched.
    VirtualHost,
    /// The cluster that the request goes to.
    Cluster,
    /// The endpoint that responded. Responses only.
    Endpoint,
    /// The response status. Responses only.
    Status,
    /// The request's host, including any port.
    Host,
    /// The request's normalized path, with its query.
    Path,
    /// The method.
    Method,
    /// A field of the verified client certificate.
    ClientCertificate(CertificateField),
    /// A property of the downstream TLS connection.
    Tls(TlsProperty),
    /// The port that the client connected to.
    LocalPort,
    /// The machine's host name.
    Hostname,
    /// The trace id, if tracing is enabled.
    TraceId,
    /// The values of a request header before any edit in `headers`, joined by `, `.
    RequestHeader(HeaderName),
}

/// The pseudo-headers that `REQ(...)` accepts.
const PSEUDO: [(&str, Variable); 3] = [
    (":authority", Variable::Host),
    (":path", Variable::Path),
    (":method", Variable::Method),
];

impl Variable {
    /// The variables that need no argument, with their names.
    fn plain() -> impl Iterator<Item = (&'static str, Self)> {
        Operator::plain().filter_map(|(name, it)| Some((*name, Self::from_operator(it)?)))
    }

    /// `None` if only access logs have this operator.
    fn from_operator(operator: &Operator) -> Option<Self> {
        Some(match *operator {
            Operator::Address(AddressOf::Client, AddressPart::Ip) => Self::ClientAddress,
            Operator::Address(AddressOf::Peer, AddressPart::Ip) => Self::PeerAddress,
            Operator::Address(AddressOf::Local, AddressPart::Port) => Self::LocalPort,
            Operator::Field(StandardField::Protocol) => Self::Protocol,
            Operator::Field(StandardField::Time) => Self::StartTime,
            Operator::Field(StandardField::VirtualHost) => Self::VirtualHost,
            Operator::Field(StandardField::Cluster) => Self::Cluster,
            Operator::Field(StandardField::Upstream) => Self::Endpoint,
            Operator::Field(StandardField::TraceId) => Self::TraceId,
            Operator::ResponseCode => Self::Status,
            Operator::Certificate(field) => Self::ClientCertificate(field),
            Operator::Tls(property) => Self::Tls(property),
            Operator::Hostname => Self::Hostname,
            _ => return None,
        })
    }

    fn is_response_only(&self) -> bool {
        matches!(self, Self::Endpoint | Self::Status)
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if let Some(name) = text
            .strip_prefix("REQ(")
            .and_then(|it| it.strip_suffix(')'))
        {
            let lower = name.to_ascii_lowercase();
            if let Some((_, variable)) = PSEUDO.iter().find(|(known, _)| *known == lower) {
                return Ok(variable.clone());
            }
            return HeaderName::from_bytes(lower.as_bytes())
                .map(Self::RequestHeader)
                .map_err(|_| {
                    format!("`{name}` is not a header name; write it as %REQ(x-tenant)%")
                });
        }
        if let Some((_, variable)) = Self::plain().find(|(known, _)| *known == text) {
            return Ok(variable);
        }
        let names = Self::plain().map(|(name, _)| name);
        let known: Vec<&str> = names.chain(["REQ(name)"]).collect();
        Err(format!(
            "`%{text}%` is not a variable; {} (a percent sign is written `%%`)",
            suggest(text, &known)
        ))
    }
}

impl HeaderTemplate {
    pub(super) fn from_secret(secret: Arc<SecretHeader>) -> Self {
        Self {
            text: secret.to_string().into(),
            value: Value::Secret(secret),
        }
    }

    pub(super) fn secret(&self) -> Option<&Arc<SecretHeader>> {
        match &self.value {
            Value::Secret(secret) => Some(secret),
            Value::Fixed(_) | Value::Dynamic(_) => None,
        }
    }

    /// The name of the first variable that is only available in responses.
    pub(crate) fn response_only_variable(&self) -> Option<&'static str> {
        self.find_variable(Variable::is_response_only)
    }

    /// The name of the first variable that passes `test`, unless it takes an argument.
    fn find_variable(&self, test: fn(&Variable) -> bool) -> Option<&'static str> {
        let Value::Dynamic(parts) = &self.value else {
            return None;
        };
        let found = parts.iter().find_map(|part| match part {
            Part::Variable(variable) if test(variable) => Some(variable),
            _ => None,
        })?;
        let named = Variable::plain().find(|(_, variable)| variable == found);
        named.map(|(name, _)| name)
    }

    /// Whether any variable comes from the client certificate.
    pub(crate) fn uses_client_certificate(&self) -> bool {
        self.find_variable(|it| matches!(it, Variable::ClientCertificate(_)))
            .is_some()
    }

    /// The value for one request; `None` where it is empty or too long.
    pub(super) fn value(
        &self,
        write_variable: &dyn Fn(&Variable, &mut Vec<u8>),
    ) -> Option<HeaderValue> {
        let parts = match &self.value {
            Value::Fixed(value) => return Some(value.clone()),
            Value::Secret(secret) => return secret.value().cloned(),
            Value::Dynamic(parts) => parts,
        };
        let mut value = Vec::with_capacity(self.text.len());
        for part in parts {
            match part {
                Part::Text(text) => value.extend_from_slice(text.as_bytes()),
                Part::Variable(variable) => write_variable(variable, &mut value),
            }
        }
        let value = value.trim_ascii();
        let is_valid = !value.is_empty() && value.len() <= VALUE_BYTES_MAX;
        // `from_bytes` rejects line breaks, so a variable cannot inject a header.
        is_valid.then(|| HeaderValue::from_bytes(value).ok())?
    }
}

impl FromStr for HeaderTemplate {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        text.parse::<HeaderText>()?;
        let mut parts = Vec::new();
        let mut plain = String::new();
        let mut rest = text;
        while let Some((before, tail)) = rest.split_once('%') {
            plain.push_str(before);
            let (name, after) = tail.split_once('%').ok_or_else(|| {
                ValueError::new(format!(
                    "{text:?} has an unmatched `%`; write `%%` for a percent sign, or a variable \
                     such as %PROTOCOL%"
                ))
            })?;
            if name.is_empty() {
                plain.push('%');
            } else {
                let variable = Variable::parse(name).map_err(ValueError::new)?;
                if !plain.is_empty() {
                    parts.push(Part::Text(std::mem::take(&mut plain).into()));
                }
                parts.push(Part::Variable(variable));
            }
            rest = after;
        }
        plain.push_str(rest);
        let value = if parts.is_empty() {
            let error = |_| ValueError::new(format!("{text:?} is not a valid header value"));
            Value::Fixed(HeaderValue::from_str(&plain).map_err(error)?)
        } else {
            if !plain.is_empty() {
                parts.push(Part::Text(plain.into()));
            }
            Value::Dynamic(parts.into())
        };
        Ok(Self {
            text: text.into(),
            value,
        })
    }
}

impl fmt::Display for HeaderTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl PartialEq for HeaderTemplate {
    fn eq(&self, other: &Self) -> bool {
        match (self.secret(), other.secret()) {
            (None, None) => self.text == other.text,
            (Some(own), Some(other)) => own.is_same_as(other),
            _ => false,
        }
    }
}

impl Eq for HeaderTemplate {}

text_form!(
    HeaderTemplate,
    "A header value with variables. `%%` is a literal percent sign. The variables have Envoy's \
     names: `%REQ(name)%` (a request header after any filters, or `:authority`, `:path`, `:method`), \
     `%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%` (the client, after trusted hops), \
     `%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%` (the peer), `%PROTOCOL%`, `%START_TIME%`, \
     `%VIRTUAL_HOST_NAME%`, `%UPSTREAM_CLUSTER%`, `%TRACE_ID%`, `%HOSTNAME%`, \
     `%DOWNSTREAM_LOCAL_PORT%`, `%REQUESTED_SERVER_NAME%`, `%DOWNSTREAM_TLS_VERSION%` and \
     `%DOWNSTREAM_TLS_CIPHER%`. From the client certificate: `%DOWNSTREAM_PEER_CERT%`, \
     `%DOWNSTREAM_PEER_ISSUER%`, `%DOWNSTREAM_PEER_SERIAL%`, `%DOWNSTREAM_PEER_FINGERPRINT_1%`, \
     `%DOWNSTREAM_PEER_SUBJECT%`, `%DOWNSTREAM_PEER_FINGERPRINT_256%`, \
     `%DOWNSTREAM_PEER_URI_SAN%` and `%DOWNSTREAM_PEER_DNS_SAN%`. In responses only: \
     `%UPSTREAM_HOST%` and `%RESPONSE_CODE%`.",
    "^([!-~]([\\t -~]*[!-~])?)?$"
);
#[cfg(test)]
mod tests {
    use http_head::HeaderList;

    use super::*;
    use crate::policy::headers::HeaderChange;

    fn value(text: &str) -> Option<String> {
        let template: HeaderTemplate = text.parse().unwrap();
        let write_variable = |variable: &Variable, out: &mut Vec<u8>| match variable {
            Variable::Protocol => out.extend_from_slice(b"HTTP/1.1"),
            Variable::Path => out.extend_from_slice(b"/a?b"),
            Variable::RequestHeader(name) if name == "x-long" => out.resize(9000, b'a'),
            Variable::RequestHeader(name) if name == "x-bad" => out.extend_from_slice(b"a\r\nb: c"),
            _ => {}
        };
        let value = template.value(&write_variable)?;
        Some(value.to_str().unwrap().to_owned())
    }

    #[test]
    fn expands_variables() {
        for (text, result) in [
            ("plain", Some("plain")),
            ("", Some("")),
            ("100%%", Some("100%")),
            ("%PROTOCOL%", Some("HTTP/1.1")),
            ("<%REQ(:path)%> %%%PROTOCOL%%%", Some("</a?b> %HTTP/1.1%")),
            // A template that expands to nothing has no value.
            ("%REQ(x-none)%", None),
            ("a %REQ(X-None)%", Some("a")),
            ("%REQ(x-long)%", None),
            ("%REQ(x-bad)%", None),
        ] {
            assert_eq!(value(text).as_deref(), result, "{text}");
        }
    }

    #[test]
    fn rejects_invalid_values_and_variables_with_a_remedy() {
        for (bad, part) in [
            ("a\r\nb: c", "is not a valid header value"),
            ("a\0", "is not a valid header value"),
            ("50%", "write `%%` for a percent sign"),
            (
                "%PROTOCOLL%",
                "`%PROTOCOLL%` is not a variable; did you mean `PROTOCOL`?",
            ),
            ("%x%", "use one of: DOWNSTREAM_"),
            ("%REQ(a b)%", "`a b` is not a header name"),
            ("%REQ()%", "`` is not a header name"),
        ] {
            let error = bad.parse::<HeaderTemplate>().unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn applies_mutations_in_order() {
        let name = HeaderName::from_static;
        let text = |text: &str| text.parse().unwrap();
        let mut headers = HeaderList::new();
        for value in ["1", "2"] {
            headers.append("a", value.parse::<HeaderValue>().unwrap());
        }
        for change in [
            HeaderChange::AddIfAbsent(name("a"), text("x")),
            HeaderChange::Add(name("a"), text("3")),
            HeaderChange::Set(name("b"), text("old")),
            HeaderChange::Set(name("b"), text("new")),
            HeaderChange::AddIfAbsent(name("c"), text("4")),
            HeaderChange::Add(name("d"), text("5")),
            HeaderChange::Remove(name("d")),
            // Setting an empty value removes what the client sent.
            HeaderChange::Set(name("e"), text("me")),
            HeaderChange::Set(name("e"), text("%DOWNSTREAM_PEER_SUBJECT%")),
            HeaderChange::Set(name("f"), text("forged")),
            HeaderChange::Set(name("f"), text("%REQ(x-none)%")),
        ] {
            change.apply(&mut headers, &|_, _| {});
        }
        let all: Vec<_> = headers
            .iter()
            .map(|(name, value)| format!("{name}={}", value.to_str().unwrap()))
            .collect();
        assert_eq!(all, ["a=1", "a=2", "a=3", "b=new", "c=4"]);
    }
}
