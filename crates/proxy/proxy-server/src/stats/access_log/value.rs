//! The value of each standard field and operator for one entry.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::{Duration, UNIX_EPOCH};

use http::HeaderName;
use http::header::{HOST, USER_AGENT};
use http_head::HeaderList;
use proxy_config::access_log::{
    AddressOf, AddressPart, GrpcStatusStyle, Header, Operator, StandardField, TlsProperty,
};
use proxy_config::compiled::ResourceName;

use super::entry::{Entry, HttpEntry};
use crate::net::clock::timestamp;
use crate::net::properties::{HOSTNAME, certificate_field, tls_property};
use crate::stats::flags::ResponseFlag;

/// The names of gRPC's status codes as Envoy spells them, by code.
const GRPC_STATUSES: [(&str, &str); 17] = [
    ("OK", "OK"),
    ("Canceled", "CANCELLED"),
    ("Unknown", "UNKNOWN"),
    ("InvalidArgument", "INVALID_ARGUMENT"),
    ("DeadlineExceeded", "DEADLINE_EXCEEDED"),
    ("NotFound", "NOT_FOUND"),
    ("AlreadyExists", "ALREADY_EXISTS"),
    ("PermissionDenied", "PERMISSION_DENIED"),
    ("ResourceExhausted", "RESOURCE_EXHAUSTED"),
    ("FailedPrecondition", "FAILED_PRECONDITION"),
    ("Aborted", "ABORTED"),
    ("OutOfRange", "OUT_OF_RANGE"),
    ("Unimplemented", "UNIMPLEMENTED"),
    ("Internal", "INTERNAL"),
    ("Unavailable", "UNAVAILABLE"),
    ("DataLoss", "DATA_LOSS"),
    ("Unauthenticated", "UNAUTHENTICATED"),
];

/// A value in a log line.
#[derive(Debug)]
pub(super) enum Value<'a> {
    /// Not yet escaped.
    Text(Cow<'a, str>),
    Number(u64),
    /// Written as milliseconds with three decimals.
    Millis(Duration),
}

fn text<'a>(text: impl Into<Cow<'a, str>>) -> Value<'a> {
    Value::Text(text.into())
}

fn number<'a>(number: impl Into<u64>) -> Value<'a> {
    Value::Number(number.into())
}

fn whole_millis<'a>(duration: Duration) -> Value<'a> {
    Value::Number(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

fn non_empty(value: &str) -> Option<Value<'_>> {
    (!value.is_empty()).then(|| text(value))
}

impl<'a> Entry<'a> {
    /// `None` if the field does not apply.
    pub(super) fn field(&self, field: StandardField) -> Option<Value<'a>> {
        use StandardField as F;
        let http = self.http.as_ref();
        let route = || http?.route;
        Some(match field {
            F::Time => text(timestamp(self.start_time)),
            F::Listener => text(self.listener),
            F::Method => text(http?.method),
            F::Host => text(first_value(http?.headers, &HOST)),
            F::Path => text(http?.target),
            F::Protocol => text(self.protocol),
            F::Status => number(http?.status),
            F::GrpcStatus => number(http?.grpc_status?),
            F::Flags => match *self.flags {
                [] => text("-"),
                [flag] => text(flag),
                _ => text(self.flags.join(",")),
            },
            F::Details => non_empty(http?.details)?,
            F::DatagramsReceived => number(self.datagrams?.received),
            F::DatagramsSent => number(self.datagrams?.sent),
            F::BytesReceived => number(self.bytes.received),
            F::BytesSent => number(self.bytes.sent),
            F::DurationMs => Value::Millis(self.duration),
            F::Client => text(http?.client.to_canonical().to_string()),
            F::Peer => text(self.peer.to_string()),
            F::RequestedServerName => text(self.passthrough_name?),
            F::VirtualHost => resource_name(&route()?.virtual_host),
            F::Route => number(route()?.index as u64),
            F::RouteName => text(route()?.name.as_deref()?),
            F::Action => text(
                route()
                    .filter(|_| self.cluster.is_none())?
                    .action
                    .local_reply_kind()?,
            ),
            F::Cluster => resource_name(self.cluster?),
            F::Upstream => text(self.upstream?),
            F::Attempts | F::Tries => number(self.upstream.and(http)?.attempts),
            F::UserAgent => text(first_value(http?.headers, &USER_AGENT)),
            F::RequestId => text(http?.request_id),
            F::TraceId => text(format!("{:032x}", http?.trace_id?)),
            F::SpanId => text(format!("{:016x}", http?.span_id?)),
            F::Caller => text(self.caller?.to_string()),
            F::User => text(self.filters?.user.as_deref()?),
            F::Filter => text(&*self.filters?.reply.as_ref()?.filter.name),
            F::Rule => non_empty(&self.filters?.reply.as_ref()?.rule)?,
            F::WouldReject => text(&*self.filters?.would_reject.as_ref()?.filter.name),
            F::WouldRejectRule => non_empty(&self.filters?.would_reject.as_ref()?.rule)?,
        })
    }

    /// `None` if the operator does not apply.
    pub(super) fn value(&self, operator: &Operator) -> Option<Value<'a>> {
        let http = self.http.as_ref();
        Some(match operator {
            Operator::Field(field) => self.field(*field)?,
            Operator::StartTime(format) => {
                let mut time = String::new();
                format.write(self.start_time.duration_since(UNIX_EPOCH).ok()?, &mut time);
                text(time)
            }
            Operator::Request(names) => self.header(names, http?.headers)?,
            Operator::RequestWithoutQuery(names) => match self.header(names, http?.headers)? {
                Value::Text(target) => text(target.split('?').next()?.to_owned()),
                other => other,
            },
            Operator::Response(names) => self.header(names, &http?.response?.headers)?,
            Operator::ResponseCode => number(http.map_or(0, |http| http.status)),
            Operator::ResponseCodeDetails => code_details(http?)?,
            Operator::Duration => whole_millis(self.duration),
            Operator::ResponseDuration => whole_millis(http?.response?.at - http?.started),
            Operator::GrpcStatus(style) => {
                let code = http?.grpc_status?;
                match (GRPC_STATUSES.get(usize::from(code)), style) {
                    (Some((name, _)), GrpcStatusStyle::Camel) => text(*name),
                    (Some((_, name)), GrpcStatusStyle::Snake) => text(*name),
                    (None, _) => text(code.to_string()),
                }
            }
            Operator::Address(of, part) => {
                let address = self.address(*of)?;
                match part {
                    AddressPart::Whole => text(address.to_string()),
                    AddressPart::Ip => text(address.ip().to_string()),
                    AddressPart::Port => number(address.port()),
                }
            }
            Operator::Tls(TlsProperty::ServerName) if self.tls.is_none() => {
                text(self.passthrough_name?)
            }
            Operator::Tls(property) => non_empty(tls_property(self.tls?, *property)?)?,
            Operator::Certificate(field) => {
                text(certificate_field(self.certificate?, *field, Cow::Borrowed)?)
            }
            Operator::UpstreamFailure => {
                let has_failed =
                    (self.flags).contains(&ResponseFlag::UpstreamConnectFailure.code());
                code_details(http.filter(|_| has_failed)?)?
            }
            Operator::TerminationDetails => {
                let verdict = self.filters.filter(|_| http.is_none())?.reply.as_ref()?;
                one_word(&format!("{}: {}", verdict.filter.name, verdict.rule))
            }
            Operator::Hostname => text(HOSTNAME.as_str()),
            Operator::UpstreamLocalAddress => return None,
        })
    }

    /// The first of `names` that has a value in `headers`.
    fn header(&self, names: &[Header], headers: &'a HeaderList) -> Option<Value<'a>> {
        let http = self.http.as_ref()?;
        let value = |header: &Header| match header {
            Header::Field(field) => self.field(*field),
            Header::Named(name) => Some(text(all_values(headers, name.as_str()))),
            Header::Scheme => Some(match all_values(headers, "x-forwarded-proto") {
                forwarded if http.trusts_proto && !forwarded.is_empty() => text(forwarded),
                _ if self.tls.is_some() => text("https"),
                _ => text("http"),
            }),
            Header::ForwardedFor => {
                let peer = self.peer.ip().to_canonical();
                let list = all_values(headers, "x-forwarded-for");
                // Envoy's logs have no space before the peer.
                let received = match http.lists_peer {
                    true => list.rsplit_once(", ").unwrap_or_default().0,
                    false => &*list,
                };
                Some(text(match received {
                    "" => peer.to_string(),
                    received => format!("{received},{peer}"),
                }))
            }
            Header::ServiceTime => {
                let relayed = http.response.filter(|response| !response.is_local)?;
                Some(whole_millis(relayed.at - http.started))
            }
        };
        let mut values = names.iter().filter_map(value);
        values.find(|value| !matches!(value, Value::Text(text) if text.is_empty()))
    }

    fn address(&self, of: AddressOf) -> Option<SocketAddr> {
        let address = match (of, &self.http) {
            (AddressOf::Local, _) => self.local?,
            // `x-forwarded-for` has no port.
            (AddressOf::Client, Some(http)) if http.client != self.peer.ip().to_canonical() => {
                SocketAddr::new(http.client, 0)
            }
            (AddressOf::Client | AddressOf::Peer, _) => self.peer,
        };
        Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
    }
}

fn code_details<'a>(http: &HttpEntry<'_>) -> Option<Value<'a>> {
    Some(match http.details {
        "" if http.status == 0 => return None,
        "" if http.attempts > 0 => text("via_upstream"),
        "" if http.route?.action.files().is_some() => text("file"),
        "" if http.route?.action.local_reply_kind().is_some() => text("direct_response"),
        "" => text("via_upstream"),
        details => one_word(details),
    })
}

/// Formats leave some operators unquoted, because Envoy's values for them have no white space.
fn one_word<'a>(words: &str) -> Value<'a> {
    text(words.trim_end().replace(char::is_whitespace, "_"))
}

fn resource_name(name: &ResourceName) -> Value<'_> {
    match &*name.namespace {
        "default" => text(&*name.name),
        _ => text(name.to_string()),
    }
}

/// Empty if the header is absent. Bytes that are not UTF-8 become U+FFFD.
fn first_value<'a>(headers: &'a HeaderList, name: &HeaderName) -> Cow<'a, str> {
    String::from_utf8_lossy(headers.get(name).map_or(&[], |value| value.as_bytes()))
}

/// Like [`first_value`], with all values joined by commas.
fn all_values<'a>(headers: &'a HeaderList, name: &str) -> Cow<'a, str> {
    let values = headers.get_all(name);
    let mut values = values.map(|value| String::from_utf8_lossy(value.as_bytes()));
    let mut list = values.next().unwrap_or_default();
    for value in values {
        list.to_mut().extend([",", &*value]);
    }
    list
}
