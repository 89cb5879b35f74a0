//! Access logs. A value that only Skein has is left out.

use proxy_config::access_log::{
    AccessLog, AddressOf, AddressPart, GrpcStatusStyle, Header, JsonField, Layout, LogMode,
    Operator, Segment, StandardField, Template,
};
use proxy_config::compiled::Listener;
use proxy_config::resource::LogConditionSpec;
use serde_json::{Map, Value, json};

use crate::context::{Context, Place};
use crate::headers::HOST_NAME_VARIABLE;
use crate::json::{extension, fraction};

/// The response flags that Envoy has under the same name.
const FLAGS: [&str; 18] = [
    "NR", "NC", "UH", "UF", "UO", "UT", "UMSDR", "UC", "UR", "UPE", "DC", "DPE", "SI", "URX", "RL",
    "UAEX", "FI", "DI",
];

/// The `access_log` of a connection manager or TCP proxy.
pub(crate) fn translate(listener: &Listener, logs: &[AccessLog], cx: &mut Context<'_>) -> Value {
    let mut writer = Writer {
        listener: listener.name.to_string(),
        is_incomplete: false,
    };
    if logs.iter().any(|log| log.mode == LogMode::OptIn) {
        let at = Place::defaults().field("access_log.mode");
        cx.differs(at, "Envoy does not write the logs with `opt_in`");
    }
    let logs = logs.iter().filter(|log| log.mode != LogMode::OptIn);
    let logs = logs.map(|log| writer.log(log)).collect();
    if writer.is_incomplete {
        let consequence = "Envoy has no counterpart for some values or time formats; it logs `-` \
                           or its default time format instead";
        cx.differs(Place::defaults().field("access_log"), consequence);
    }
    logs
}

struct Writer {
    listener: String,
    is_incomplete: bool,
}

impl Writer {
    fn log(&mut self, log: &AccessLog) -> Value {
        let format = match &log.layout {
            Layout::Text(template) => {
                let line = format!("{}\n", self.template(template).trim_end_matches('\n'));
                json!({"text_format_source": {"inline_string": line}})
            }
            Layout::Json(fields) => {
                let fields = fields.iter().filter_map(|field| match field {
                    JsonField::Standard(field) => Some((field.name().into(), self.field(*field)?)),
                    JsonField::Custom(name, it) => Some((name.to_string(), self.template(it))),
                });
                let fields: Map<_, _> = fields.map(|(name, it)| (name, json!(it))).collect();
                json!({"json_format": fields, "omit_empty_values": true})
            }
        };
        let mut entry = match log.file.as_deref() {
            Some(path) => extension(
                "envoy.access_loggers.file",
                "access_loggers.file.v3.FileAccessLog",
                json!({"path": path, "log_format": format}),
            ),
            None => extension(
                "envoy.access_loggers.stdout",
                "access_loggers.stream.v3.StdoutAccessLog",
                json!({"log_format": format}),
            ),
        };
        // A condition without parts selects everything.
        let filters: Option<Vec<_>> = log
            .conditions()
            .and_then(|all| all.iter().map(condition).collect());
        entry["filter"] = json!(filters.and_then(|it| combine("or_filter", it)));
        entry
    }

    fn template(&mut self, template: &Template) -> String {
        let mut text = String::new();
        for segment in template.segments() {
            match segment {
                Segment::Text(literal) => text.push_str(&literal.replace('%', "%%")),
                Segment::Value {
                    operator,
                    bytes_max,
                } => {
                    let value = self.operator(operator);
                    self.is_incomplete |= value.is_none();
                    let value = value.unwrap_or_else(|| "-".to_owned());
                    // Envoy truncates only headers.
                    let is_header = value.starts_with("%REQ(") || value.starts_with("%RESP(");
                    match bytes_max.filter(|_| is_header) {
                        Some(max) => text.push_str(&value.replace(")%", &format!("):{max}%"))),
                        None => text.push_str(&value),
                    }
                }
            }
        }
        text
    }

    fn operator(&mut self, operator: &Operator) -> Option<String> {
        let name = match operator {
            Operator::Field(field) => return self.field(*field),
            Operator::RequestWithoutQuery(names)
                if **names == [Header::Field(StandardField::Path)] =>
            {
                "PATH(NQ)"
            }
            Operator::RequestWithoutQuery(_) => return None,
            Operator::Request(names) => return headers("REQ", names),
            Operator::Response(names) => return headers("RESP", names),
            Operator::Address(of, part) => return Some(address(*of, *part)),
            Operator::StartTime(_) => {
                self.is_incomplete = true;
                "START_TIME"
            }
            Operator::ResponseCode => "RESPONSE_CODE",
            Operator::ResponseCodeDetails => "RESPONSE_CODE_DETAILS",
            Operator::Duration => "DURATION",
            Operator::ResponseDuration => "RESPONSE_DURATION",
            Operator::GrpcStatus(GrpcStatusStyle::Camel) => "GRPC_STATUS",
            Operator::GrpcStatus(GrpcStatusStyle::Snake) => "GRPC_STATUS(SNAKE_STRING)",
            Operator::Tls(_) | Operator::Certificate(_) => operator.name()?,
            Operator::UpstreamFailure => "UPSTREAM_TRANSPORT_FAILURE_REASON",
            Operator::TerminationDetails => "CONNECTION_TERMINATION_DETAILS",
            Operator::Hostname => "HOSTNAME",
            Operator::UpstreamLocalAddress => "UPSTREAM_LOCAL_ADDRESS",
        };
        Some(format!("%{name}%"))
    }

    fn field(&self, field: StandardField) -> Option<String> {
        let name = match field {
            StandardField::Listener => return Some(self.listener.clone()),
            StandardField::Time => "START_TIME",
            StandardField::Method => "REQ(:method)",
            StandardField::Host => "REQ(:authority)",
            StandardField::Path => "REQ(:path)",
            StandardField::Protocol => "PROTOCOL",
            StandardField::Status => "RESPONSE_CODE",
            StandardField::GrpcStatus => "GRPC_STATUS_NUMBER",
            StandardField::Flags => "RESPONSE_FLAGS",
            StandardField::Details => "RESPONSE_CODE_DETAILS",
            StandardField::BytesReceived => "BYTES_RECEIVED",
            StandardField::BytesSent => "BYTES_SENT",
            StandardField::DurationMs => "DURATION",
            StandardField::Client => "DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT",
            StandardField::Peer => "DOWNSTREAM_DIRECT_REMOTE_ADDRESS",
            StandardField::RequestedServerName => "REQUESTED_SERVER_NAME",
            StandardField::VirtualHost => HOST_NAME_VARIABLE,
            StandardField::RouteName => "ROUTE_NAME",
            StandardField::Cluster => "UPSTREAM_CLUSTER",
            StandardField::Upstream => "UPSTREAM_HOST",
            StandardField::Attempts => "UPSTREAM_REQUEST_ATTEMPT_COUNT",
            StandardField::UserAgent => "REQ(user-agent)",
            StandardField::RequestId => "REQ(x-request-id)",
            StandardField::TraceId => "TRACE_ID",
            _ => return None,
        };
        Some(format!("%{name}%"))
    }
}

/// Envoy accepts a header and one alternative.
fn headers(operator: &str, headers: &[Header]) -> Option<String> {
    let names: Vec<_> = headers.iter().filter_map(header_name).take(2).collect();
    (!names.is_empty()).then(|| format!("%{operator}({})%", names.join("?")))
}

fn header_name(header: &Header) -> Option<&str> {
    match header {
        Header::Named(name) => Some(name.as_str()),
        Header::Scheme => Some(":scheme"),
        Header::ForwardedFor => Some("x-forwarded-for"),
        Header::Field(StandardField::Method) => Some(":method"),
        Header::Field(StandardField::Host) => Some(":authority"),
        Header::Field(StandardField::Path) => Some(":path"),
        Header::Field(StandardField::Status) => Some(":status"),
        Header::Field(StandardField::UserAgent) => Some("user-agent"),
        Header::Field(StandardField::RequestId) => Some("x-request-id"),
        Header::Field(_) | Header::ServiceTime => None,
    }
}

fn address(of: AddressOf, part: AddressPart) -> String {
    let side = match of {
        AddressOf::Client => "REMOTE",
        AddressOf::Peer => "DIRECT_REMOTE",
        AddressOf::Local => "LOCAL",
    };
    let part = match part {
        AddressPart::Whole => "ADDRESS",
        AddressPart::Ip => "ADDRESS_WITHOUT_PORT",
        AddressPart::Port => "PORT",
    };
    format!("%DOWNSTREAM_{side}_{part}%")
}

/// An `AccessLogFilter`. Parts that Envoy lacks are left out, so it may log more than Skein.
fn condition(condition: &LogConditionSpec) -> Option<Value> {
    let LogConditionSpec {
        errors,
        statuses,
        flags,
        min_duration,
        sample_percent,
    } = condition;
    let compare = |filter: &str, operator: &str, value: u128| {
        let value = value.min(u32::MAX.into()) as u32;
        let value = json!({"default_value": value, "runtime_key": "skein.access_log"});
        json!({filter: {"comparison": {"op": operator, "value": value}}})
    };
    let status = |operator, code: u16| compare("status_code_filter", operator, code.into());
    let mut parts = Vec::new();
    match errors {
        Some(true) => {
            let failed = json!({"grpc_status_filter": {"statuses": ["OK"], "exclude": true}});
            let any = vec![
                status("GE", 400),
                json!({"response_flag_filter": {}}),
                failed,
            ];
            parts.extend(combine("or_filter", any));
        }
        Some(false) => parts.push(status("LE", 399)),
        None => {}
    }
    let ranges = statuses.iter().map(|it| it.statuses()).filter_map(|range| {
        let bounds = vec![status("GE", *range.start()), status("LE", *range.end())];
        combine("and_filter", bounds)
    });
    parts.extend(combine("or_filter", ranges.collect()));
    let flags: Vec<_> = flags.iter().map(ToString::to_string).collect();
    if !flags.is_empty() && flags.iter().all(|flag| FLAGS.contains(&flag.as_str())) {
        parts.push(json!({"response_flag_filter": {"flags": flags}}));
    }
    parts.extend(min_duration.map(|min| compare("duration_filter", "GE", min.0.as_millis())));
    parts.extend(sample_percent.map(|share| {
        json!({"runtime_filter": {
            "runtime_key": "skein.access_log",
            "percent_sampled": fraction(share),
            "use_independent_randomness": true,
        }})
    }));
    combine("and_filter", parts)
}

fn combine(operator: &str, mut filters: Vec<Value>) -> Option<Value> {
    match filters.len() {
        0 | 1 => filters.pop(),
        _ => Some(json!({operator: {"filters": filters}})),
    }
}
