//! `skein ui`: serves the dashboard on loopback, and queries the mesh with the user's credentials.

mod access;
mod browser;
mod calls;
mod display;
mod edit;
mod keys;
mod listing;
mod secrets;
mod server;
mod store;
mod summary;

use std::io::{self, Write};
use std::net::Ipv4Addr;

use bytes::Bytes;
use cli_base::client::quorum;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::fetch;
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use control_api::report::{Parameter, QueryRequest};
use dashboard::routes::{self, ViewError, ViewQuery};
use serde::Serialize;
use store_client::ClientError;
use tokio::net::TcpListener;
use tonic::Code;

/// Open the dashboard in a browser, with your login
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein ui
  skein ui --keys app/ --edit
  skein ui --no-open --port 8900")]
pub struct Ui {
    /// Loopback port to serve the dashboard on [default: any free port]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Only print the URL
    #[arg(long)]
    no_open: bool,
    /// Start at the page of keys; needs only read permission on PREFIX [default: all keys]
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, default_missing_value = "")]
    keys: Option<String>,
    /// Allow creating, editing, deleting and restoring keys, with your login's permissions
    #[arg(long)]
    edit: bool,
}

impl MeshCommand for Ui {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        // `skein demo` runs this command.
        #[cfg(target_os = "linux")]
        cli_base::parent::exit_with_parent();
        // A missing login or an unreachable mesh is reported here, not in the browser. A lost quorum
        // is not an error, because most pages work without one.
        let mut page = String::new();
        if let Some(prefix) = &self.keys {
            let checked = access::check_readable(session.store(), prefix).await;
            checked.map_err(keys::with_remedy)?;
            page = format!("{}?prefix=", routes::KEYS);
            page.extend(form_urlencoded::byte_serialize(prefix.as_bytes()));
        } else {
            let overview = ViewQuery {
                view: "overview".to_owned(),
                parameters: Vec::new(),
            };
            query(session, overview, self.edit).await?;
        }
        let access = Box::pin(access::Access::probe(session, self.keys.as_deref())).await;

        let port = self.port.unwrap_or(0);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .await
            .map_err(|error| {
                CommandError::failed(format!(
                    "failed to listen on 127.0.0.1:{port}: {error}; choose another --port"
                ))
            })?;
        let token = format!("{:032x}", rand::random::<u128>());
        let url = format!("http://{}/{token}/ui/{page}", listener.local_addr()?);

        let serving = async {
            output.stream(&Address { url: &url })?;
            let verb = if self.edit { "change" } else { "read" };
            output.note(&format!(
                "anyone on this machine with this URL can read the mesh and {verb} its keys; \
                 Ctrl-C stops it"
            ));
            let opened = (!self.no_open).then(|| browser::open(&url));
            if let Some(Err(error)) = &opened {
                output.note(&format!("failed to start a browser: {error}; open the URL"));
            }
            let view = async |request| Box::pin(respond(session, request, self.edit)).await;
            let editor = self.edit.then(edit::Editor::default);
            let edit = async |body: Bytes| match &editor {
                Some(editor) => {
                    let result = Box::pin(editor.run(session.store(), &body)).await;
                    response(session, result).await
                }
                None => routes::denied(
                    "/ui/api/",
                    "the dashboard is read-only; start it with `skein ui --edit`",
                ),
            };
            server::serve(listener, &token, &access, view, edit).await;
            Ok(())
        };
        tokio::select! {
            // The signal handlers must be in place before the URL is printed.
            biased;
            signal = lifecycle::terminate_signal() => Ok(signal.map(drop)?),
            result = serving => result,
        }
    }
}

async fn respond(session: &Session, request: ViewQuery, can_edit: bool) -> hyper::Response<Bytes> {
    if request.view != keys::DOWNLOAD {
        return response(session, query(session, request, can_edit).await).await;
    }
    match keys::download(session.store(), request.parameters).await {
        Ok(value) => routes::download_response(value),
        Err(error) => response(session, Err(error)).await,
    }
}

/// Fetches a view's JSON from the first server that responds.
async fn query(session: &Session, query: ViewQuery, can_edit: bool) -> Result<Bytes, ClientError> {
    if query.view == routes::KEYS {
        return Box::pin(keys::view(session, query.parameters, can_edit)).await;
    }
    if query.view == routes::STORE {
        return Box::pin(store::view(session)).await;
    }
    let request = QueryRequest {
        view: query.view,
        parameters: (query.parameters.into_iter())
            .map(|(name, value)| Parameter { name, value })
            .collect(),
    };
    fetch(session, &request).await
}

async fn response(session: &Session, result: Result<Bytes, ClientError>) -> hyper::Response<Bytes> {
    match result {
        Err(ClientError::Answered {
            code: Code::PermissionDenied,
            message,
            ..
        }) => routes::denied("/ui/api/", &unprefixed(&message)),
        Err(error) => routes::view_response(Err(view_error(session, error).await)),
        Ok(json) => routes::view_response(Ok(json)),
    }
}

fn unprefixed(message: &str) -> String {
    message.trim_start_matches("skein: ").to_owned()
}

async fn view_error(session: &Session, error: ClientError) -> ViewError {
    match error {
        ClientError::NotFound { message } => ViewError::NotFound(unprefixed(&message)),
        ClientError::Refused { message, .. }
        | ClientError::Answered {
            code: Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange,
            message,
            ..
        } => ViewError::Invalid(unprefixed(&message)),
        other => {
            let mut error = CommandError::from(other);
            quorum::explain_in(session, &mut error).await;
            ViewError::Unavailable(error.message)
        }
    }
}

/// The result of `ui`.
#[derive(Serialize)]
struct Address<'a> {
    url: &'a str,
}

impl Report for Address<'_> {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{}", self.url)
    }
}
