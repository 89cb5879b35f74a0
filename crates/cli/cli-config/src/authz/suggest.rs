//! `skein authz suggest`: prints Authorizations that allow the calls that the nodes have observed.

use std::io::{self, Write};

use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::{ViewQuery, note_missing_nodes, qualified};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use mesh_report::report::OVERFLOW;
use mesh_report::view::{MissingNode, ObservedRow, Services, ViewName};
use proxy_config::compiled::Caller;
use proxy_inspect::suggest::{ObservedCall, suggest};
use serde::Serialize;
use serde_json::Value;

use crate::manifest;

/// Print Authorizations that allow the calls that were observed
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each node remembers the calls that it has allowed since it started, including those that a dry run
would deny. A call that is rarer than that is missing, so apply the result as a dry run first.

Examples:
  skein authz suggest --dry-run | skein apply -f -
  skein authz suggest api > api-authorization.yaml")]
pub struct Suggest {
    /// Only the calls to this service [default: all services, or those of --namespace]
    service: Option<String>,
    /// Set `dry_run: true` in the Authorizations
    #[arg(long)]
    dry_run: bool,
}

/// The result of `authz suggest`.
#[derive(Serialize)]
struct SuggestReport {
    resources: Vec<Value>,
    missing: Vec<MissingNode>,
}

impl MeshCommand for Suggest {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let only = self
            .service
            .map(|name| qualified(name, session).parse::<Caller>());
        let only = (only.transpose()).map_err(|error| CommandError::usage(error.to_string()))?;
        let query = ViewQuery::new(ViewName::Services).with("observed", Some(true));
        let view: Services = query.send(session).await?;
        note_missing_nodes(&view.origin, output);
        if view.calls.iter().any(|call| call.caller == OVERFLOW) {
            output.note("some calls are missing: a node has seen too many pairs of services");
        }
        let mut calls: Vec<_> = view.observed.into_iter().filter_map(parse).collect();
        calls.retain(|call| match (&only, session.namespace()) {
            (Some(only), _) => matches!(only, Caller::Service(name) if *name == call.service),
            (None, namespace) => namespace.is_none_or(|it| *it == *call.service.namespace),
        });
        if calls.is_empty() {
            return Err(CommandError::not_found(
                "no matching call was allowed since the nodes started; send traffic first, with \
                 `dry_run: true` on any policy that denies it",
            ));
        }
        let resources = suggest(&calls, self.dry_run);
        let resources = resources
            .iter()
            .map(|it| manifest::parse(&it.canonical_json()));
        output.show(&SuggestReport {
            resources: resources.collect::<Result<_, _>>()?,
            missing: view.origin.missing,
        })
    }
}

fn parse(call: ObservedRow) -> Option<ObservedCall> {
    let Ok(Caller::Service(service)) = call.service.parse() else {
        return None;
    };
    Some(ObservedCall {
        caller: call.caller.parse().ok()?,
        service,
        method: call.method,
        path_prefix: call.path_prefix,
    })
}

impl Report for SuggestReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(manifest::stream(&self.resources).as_bytes())
    }
}
