//! Connects a node's filters to the session service.

use std::sync::Arc;
use std::time::Duration;

use control_api::service::oidc_session_request::Action;
use control_api::service::oidc_sessions_client::OidcSessionsClient;
use control_api::service::{OidcSessionRequest, OidcSessionResponse};
use mesh_link::ServerLink;
use node_trust::identity::local::LocalIdentity;
use proxy_filters::session_store::{Operation, Outcome, Realms, SessionStore, StoreCall};

use super::service::{SessionService, format_id, parse_id};

/// Leaves time for another server within the filter's own timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves a server's filters, and deletes expired sessions. Never returns.
pub async fn serve_server(realms: Arc<Realms>, service: SessionService) {
    let store: Arc<dyn SessionStore> = Arc::new(service.clone());
    realms.connect(&store);
    service.sweep().await;
}

/// Serves an agent's filters. Never returns.
pub async fn serve_agent(realms: Arc<Realms>, identity: LocalIdentity) {
    let store: Arc<dyn SessionStore> = Arc::new(Remote(identity.link().clone()));
    realms.connect(&store);
    std::future::pending().await
}

impl SessionStore for SessionService {
    fn call<'a>(&'a self, realm: &'a [u8], operation: Operation) -> StoreCall<'a> {
        Box::pin(async move {
            let response = self.handle(encode(realm, operation)).await;
            response
                .map(decode)
                .map_err(|status| status.message().to_owned())
        })
    }
}

struct Remote(ServerLink);

impl SessionStore for Remote {
    fn call<'a>(&'a self, realm: &'a [u8], operation: Operation) -> StoreCall<'a> {
        let request = encode(realm, operation);
        Box::pin(self.0.call_any(ATTEMPT_TIMEOUT, move |session| {
            let request = request.clone();
            async move {
                let response = OidcSessionsClient::new(session).execute(request).await?;
                Ok(decode(response.into_inner()))
            }
        }))
    }
}

fn encode(realm: &[u8], operation: Operation) -> OidcSessionRequest {
    let (action, id, revision, value) = match operation {
        Operation::Get(id) => (Action::Get, Some(id), 0, String::new()),
        Operation::Swap(id, revision, value) => (Action::Swap, Some(id), revision, value),
        Operation::End(id) => (Action::End, Some(id), 0, String::new()),
        Operation::ListEnded(cursor) => (Action::ListEnded, None, 0, cursor),
    };
    OidcSessionRequest {
        realm_token: realm.to_vec().into(),
        action: action.into(),
        id: id.map(format_id).unwrap_or_default(),
        revision,
        value,
    }
}

fn decode(response: OidcSessionResponse) -> Outcome {
    Outcome {
        value: response.value,
        revision: response.revision,
        ended: response
            .ended
            .iter()
            .filter_map(|id| parse_id(id))
            .collect(),
    }
}
