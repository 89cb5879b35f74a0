//! `skein authz check`: decides a call with the code that the receiving node runs.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::ExitCode;

use cli_base::client::runner::{Remote, run_local};
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report};
use model::{CONFIG_PREFIX, ConfigRevision};
use proxy_config::authorization::{
    Call, CallRequest, Reason, routed_services, unauthorized_routes,
};
use proxy_config::compiled::{
    Caller, ClientSettings, CompiledConfig, PortRef, ResourceName, ServicePort, ServiceProtocol,
    TargetNode,
};
use proxy_config::{Compiled, ConfigSet, Kind, Method, RequestPath, compile};
use serde::Serialize;
use store_api::etcdserverpb::RangeRequest;
use store_client::prefix_end;

use crate::documents::Inputs;

/// Stands in for an address that no Segment looks at.
const ANY_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Show whether a call would be allowed, and which rule decides
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It sends no call. It exits with 0 if the call is allowed, and with 3 if it is denied.

Examples:
  skein authz check web api GET /v1
  skein authz check shop/cart shop/redis             # a tcp service
  skein authz check edge web POST /login -f config/  # without a mesh")]
pub struct Check {
    /// The calling service as NAME or NAMESPACE/NAME, or `edge`
    caller: String,
    /// The service that is called
    service: String,
    /// Request method [default: GET, or none for a tcp service]
    method: Option<Method>,
    /// Request path [default: /]
    path: Option<String>,
    /// Port of the service, by name or number [default: its default port]
    #[arg(long)]
    port: Option<PortRef>,
    /// Use these files or directories as the complete config, instead of the mesh's; repeatable
    #[arg(short = 'f', long = "file", value_name = "FILE|DIR|-")]
    files: Vec<PathBuf>,
    /// Address of the caller's node, for Segments with `networks`
    #[arg(long, value_name = "IP")]
    caller_address: Option<IpAddr>,
    /// Address of the service's node, for Segments with `networks`
    #[arg(long, value_name = "IP")]
    service_address: Option<IpAddr>,
}

/// The result of `authz check`.
#[derive(Debug, Serialize)]
struct CheckReport {
    caller: String,
    service: String,
    method: Option<String>,
    path: Option<String>,
    allowed: bool,
    decided_by: Explained,
    would_deny: Option<Explained>,
    /// The routes on which calls to the service are not authorized at all.
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Explained {
    reason: String,
    /// The conditions of the deciding rule, if a rule decides.
    conditions: Option<String>,
}

/// Runs a check of files, which needs no credentials and no mesh.
pub(super) fn run_offline(remote: Remote<Check>) -> ExitCode {
    let Remote { command, options } = remote;
    run_local(options.output, |output| {
        let namespace = options.namespace.as_deref();
        let loaded = Inputs::new(command.files.clone()).load(namespace)?;
        let set = loaded.resources.iter().cloned().collect();
        let compiled = compile(&set, &any_node(), None, ConfigRevision::default());
        if !compiled.rejected.is_empty() {
            return Err(CommandError::invalid(&compiled.rejected));
        }
        command.show(&compiled, namespace, output)
    })
}

impl MeshCommand for Check {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        // Segments and the default live in the namespace `default`, so one namespace is not enough.
        let request = RangeRequest {
            key: CONFIG_PREFIX.into(),
            range_end: prefix_end(CONFIG_PREFIX.as_bytes()),
            ..RangeRequest::default()
        };
        let stored = session.store().range(request).await?.kvs;
        let set = ConfigSet::from_pairs(stored.iter().map(|kv| (&kv.key, &kv.value, 0)));
        let compiled = compile(&set, &any_node(), None, ConfigRevision::default());
        self.show(&compiled, session.namespace(), output)
    }
}

/// The policy and the Services are the same on every node.
fn any_node() -> TargetNode {
    TargetNode {
        node: "any".parse().expect("a valid name"),
        labels: BTreeMap::new(),
        proxy_ip: ANY_ADDRESS,
    }
}

impl Check {
    pub(super) fn is_offline(&self) -> bool {
        !self.files.is_empty()
    }

    fn show(
        &self,
        compiled: &Compiled,
        namespace: Option<&str>,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let report = self.decide(compiled, namespace)?;
        output.show(&report)?;
        match report.allowed {
            true => Ok(()),
            false => Err(CommandError::new(ErrorKind::Refused, "the call is denied")),
        }
    }

    fn decide(
        &self,
        compiled: &Compiled,
        namespace: Option<&str>,
    ) -> Result<CheckReport, CommandError> {
        let config = &*compiled.config;
        let caller = resolve(config, &self.caller, namespace)?;
        let Caller::Service(service) = resolve(config, &self.service, namespace)? else {
            return Err(CommandError::usage(
                "`edge` only makes calls; name a Service",
            ));
        };
        let port = config
            .services
            .get(&service)
            .and_then(|it| it.find_port(self.port.as_ref()));
        let port = port.ok_or_else(|| {
            CommandError::not_found(format!("{service} has no such port; see `skein services`"))
        })?;
        let request = self.request(config, &service, port)?;
        let caller_address = match &caller {
            Caller::Service(name) => address(config, name, self.caller_address, "caller")?,
            Caller::Edge | Caller::Forward => ANY_ADDRESS,
        };
        let decision = config.policy.decide(&Call {
            caller: &caller,
            service: &service,
            port: port.as_called(),
            caller_address,
            local_address: address(config, &service, self.service_address, "service")?,
            request: (request.as_ref()).map(|(method, path)| CallRequest { method, path }),
        });
        let (method, path) = request.unzip();
        let hosts = compiled.applied().of_kind(Kind::VirtualHost);
        let hosts = hosts.filter(|host| routed_services(host).contains(&service));
        let warnings = hosts.flat_map(|host| unauthorized_routes(host));
        let warnings = warnings.map(|warning| warning.to_string()).collect();
        Ok(CheckReport {
            caller: caller.to_string(),
            service: service.to_string(),
            method,
            path,
            allowed: decision.is_allowed,
            decided_by: decision.reason.into(),
            would_deny: decision.would_deny.map(Explained::from),
            warnings,
        })
    }

    /// The method and the normalized path; `None` for a TCP service.
    fn request(
        &self,
        config: &CompiledConfig,
        service: &ResourceName,
        port: &ServicePort,
    ) -> Result<Option<(String, String)>, CommandError> {
        if port.protocol == ServiceProtocol::Tcp {
            return match self.method {
                None => Ok(None),
                Some(_) => Err(CommandError::usage(format!(
                    "{service} is a tcp service; leave out the method and the path"
                ))),
            };
        }
        let target = self.path.as_deref().unwrap_or("/");
        let rules = ClientSettings::for_service_calls().url_rules(&config.defaults);
        let path = RequestPath::new(target.split_once('?').map_or(target, |it| it.0), rules);
        let path = path.map_err(|error| {
            CommandError::usage(format!("a node would reject the path with a 400: {error}"))
        })?;
        let method = self.method.as_ref().map_or("GET", Method::as_str);
        Ok(Some((method.to_owned(), path.normalized.into_owned())))
    }
}

/// The edge, or a Service that exists.
fn resolve(
    config: &CompiledConfig,
    text: &str,
    namespace: Option<&str>,
) -> Result<Caller, CommandError> {
    let mut caller = (text.parse::<Caller>()).map_err(|it| CommandError::usage(it.to_string()))?;
    if let Caller::Service(name) = &mut caller {
        if let Some(namespace) = namespace.filter(|_| !text.contains('/')) {
            name.namespace = namespace.into();
        }
        if config.services.get(name).is_none() {
            return Err(CommandError::not_found(format!(
                "there is no Service `{name}`; check the name and its namespace"
            )));
        }
    }
    Ok(caller)
}

/// The address of one end's node, which must be given if it decides a membership.
fn address(
    config: &CompiledConfig,
    service: &ResourceName,
    given: Option<IpAddr>,
    end: &str,
) -> Result<IpAddr, CommandError> {
    let mut segments = config.policy.segments_of(service);
    match (given, segments.find(|segment| segment.networks.is_some())) {
        (None, Some(segment)) => Err(CommandError::usage(format!(
            "whether {service} is in Segment/{} depends on its node; pass --{end}-address",
            segment.name
        ))),
        _ => Ok(given.unwrap_or(ANY_ADDRESS)),
    }
}

impl From<Reason<'_>> for Explained {
    fn from(reason: Reason<'_>) -> Self {
        Self {
            reason: reason.as_str().to_owned(),
            conditions: reason.rule().map(ToString::to_string),
        }
    }
}

impl Explained {
    fn write(&self, title: &str, out: &mut dyn Write) -> io::Result<()> {
        match &self.conditions {
            Some(conditions) => writeln!(out, "  {title}: {} {{ {conditions} }}", self.reason),
            None => writeln!(out, "  {title}: {}", self.reason),
        }
    }
}

impl Report for CheckReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let verdict = if self.allowed { "allowed" } else { "denied" };
        let request = match (&self.method, &self.path) {
            (Some(method), Some(path)) => format!("{method} {path}"),
            _ => "(tcp)".to_owned(),
        };
        writeln!(
            out,
            "{verdict}: {} -> {} {request}",
            self.caller, self.service
        )?;
        self.decided_by.write("reason", out)?;
        if let Some(denial) = &self.would_deny {
            denial.write("a dry run would deny it", out)?;
        }
        for warning in &self.warnings {
            writeln!(out, "  warning: {warning}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use cli_base::output::rendered;
    use proxy_config::parse_documents;

    use super::*;

    const MIGRATION: &str = "
{kind: Cluster, name: legacy, endpoints: [10.0.0.1:80]}
---
{kind: VirtualHost, name: old, domains: [payments.skein], routes: [{to: legacy}]}";

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        check: Check,
    }

    fn check(line: &str) -> Result<CheckReport, CommandError> {
        let example = include_str!("../../../../../config-examples/authorization.yaml");
        let text = format!("{example}---{MIGRATION}");
        let set = parse_documents("", &text).unwrap().into_iter().collect();
        let compiled = compile(&set, &any_node(), None, ConfigRevision::default());
        let line = Line::parse_from(["check"].into_iter().chain(line.split(' ')));
        line.check.decide(&compiled, None)
    }

    #[test]
    fn names_the_deciding_rule_and_what_a_dry_run_would_deny() {
        for (line, expected) in [
            (
                "edge api get /v1/x/../admin?a=b",
                "denied: edge -> api GET /v1/admin\n  reason: Authorization/api deny[0] \
                 { from: [edge], path_prefix: /v1/admin }\n",
            ),
            (
                "payments ledger",
                "allowed: payments -> ledger (tcp)\n  reason: Authorization/ledger allow[0] \
                 { segments: [pci] }\n",
            ),
            (
                "api web",
                "allowed: api -> web GET /\n  reason: no policy applies\n  a dry run would deny \
                 it: Defaults: the mesh denies by default\n",
            ),
        ] {
            assert_eq!(rendered(&check(line).unwrap()).0, expected);
        }
    }

    #[test]
    fn warns_that_a_route_to_a_cluster_skips_the_denial() {
        let report = check("web payments").unwrap();
        assert!(!report.allowed);
        let (text, _) = rendered(&report);
        assert!(text.contains("warning: VirtualHost/old"), "{text}");
    }

    #[test]
    fn refuses_to_guess() {
        for (line, kind, part) in [
            ("wbe api", ErrorKind::NotFound, "no Service `wbe`"),
            ("web edge", ErrorKind::Usage, "only makes calls"),
            ("web api --port admin", ErrorKind::NotFound, "no such port"),
            ("web ledger GET /", ErrorKind::Usage, "tcp service"),
            ("web api GET v1", ErrorKind::Usage, "400"),
            ("ops/monitor api", ErrorKind::Usage, "--caller-address"),
        ] {
            let error = check(line).unwrap_err();
            assert_eq!(error.kind, kind, "{line}");
            assert!(error.message.contains(part), "{}", error.message);
        }
        let located = check("ops/monitor api GET /metrics --caller-address 10.9.0.1");
        assert!(located.unwrap().allowed);
    }
}
