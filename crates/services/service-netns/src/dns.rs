//! A workload's DNS server: decides between the node's answer and the outside resolver's.

pub(crate) mod bypass;
mod directory;
mod outside;

use std::sync::Arc;
use std::time::Duration;

use proxy_dns::server::{Answer, Handler, Query, Scope, name_exists};
use tokio::time::timeout;

pub(crate) use directory::{Directory, Question};
pub(crate) use outside::OutsideResolver;

/// How long the outside resolver gets for a name that a Service also has. Clients wait for 5 s.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(4);
/// Podman's search domain. Its names lead straight to containers, which drop such connections.
const PODMAN_DOMAIN: &str = ".dns.podman";

#[derive(Debug, Clone)]
pub(crate) struct Responder {
    pub(crate) directory: Arc<Directory>,
    pub(crate) outside: Arc<OutsideResolver>,
}

impl Handler for Responder {
    async fn handle(&self, query: &Query) -> Vec<u8> {
        let name = query.name();
        if let Some(label) = name
            .strip_suffix(PODMAN_DOMAIN)
            .filter(|it| !it.contains('.'))
        {
            return self.bare_name(query, label).await;
        }
        match query.scope() {
            Scope::Mesh => self.mesh_name(query).await,
            Scope::Bare => self.bare_name(query, name).await,
            Scope::Either => self.ambiguous_name(query).await,
            Scope::Outside => self.outside.forward(query).await,
        }
    }
}

impl Responder {
    async fn ask_node(&self, name: &str) -> Option<Answer> {
        match self.directory.latest(name).await {
            Some(answer) => Some(answer),
            None => self.directory.after_restart(name).await,
        }
    }

    async fn mesh_name(&self, query: &Query) -> Vec<u8> {
        let name = query.name();
        if let Some(answer) = self.ask_node(name).await {
            return self.respond(query, answer).await;
        }
        // An isolated command searches `NAMESPACE.skein` first, and musl goes on only after NXDOMAIN.
        let searched = name
            .strip_suffix(".skein")
            .and_then(|it| it.rsplit_once('.'));
        let is_outside = async {
            match searched {
                Some((host, _)) => self.outside.finds(host).await,
                None => false,
            }
        };
        let answer = tokio::select! {
            true = is_outside => Answer::Absent,
            Some(answer) = self.directory.after_outage(name) => answer,
            else => Answer::Unavailable,
        };
        self.respond(query, answer).await
    }

    /// A Service comes first. Only the node can say that the name does not exist.
    async fn bare_name(&self, query: &Query, label: &str) -> Vec<u8> {
        if let Some(answer) = self.ask_node(label).await {
            return self.respond(query, answer).await;
        }
        let response = self.outside.forward(query).await;
        if name_exists(&response) {
            return response;
        }
        let answer = self.directory.after_outage(label).await;
        self.respond(query, answer.unwrap_or(Answer::Unavailable))
            .await
    }

    /// `api.shop` or `example.com`. A name that exists outside does not wait for an absent node.
    async fn ambiguous_name(&self, query: &Query) -> Vec<u8> {
        if let Some(answer) = self.directory.latest(query.name()).await {
            return self.respond(query, answer).await;
        }
        let response = self.outside.forward(query).await;
        if name_exists(&response) {
            return response;
        }
        match self.directory.after_restart(query.name()).await {
            Some(Answer::Found(it) | Answer::Fallback(it)) => query.respond(&Answer::Found(it)),
            _ => response,
        }
    }

    async fn respond(&self, query: &Query, answer: Answer) -> Vec<u8> {
        match answer {
            Answer::Outside => self.outside.forward(query).await,
            Answer::Fallback(records) => {
                match timeout(FALLBACK_TIMEOUT, self.outside.forward(query)).await {
                    Ok(response) if name_exists(&response) => response,
                    _ => query.respond(&Answer::Found(records)),
                }
            }
            answer => query.respond(&answer),
        }
    }
}
