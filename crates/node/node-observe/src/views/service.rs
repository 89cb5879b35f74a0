//! `skein.report.v1.Views`, for the identities of the mesh and for etcd users.

use control_api::report::{QueryRequest, QueryResponse, views_server};
use mesh_report::view::{ViewError, ViewName};
use model::CONFIG_PREFIX;
use node_config::history::Access;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, KeyRange};
use store_server::{StoreServer, auth_error, caller_of};
use tonic::{Request, Response, Status};

use crate::views::instances::split_name;
use crate::views::query::Views;

/// The views for etcd users. One that may not read all config gets only the instances of the
/// namespaces that it may read.
#[derive(Clone)]
pub struct UserViews {
    pub views: Views,
    pub server: StoreServer,
}

impl UserViews {
    /// Returns the caller if it may see only a part of the view.
    fn authorize(&self, call: &Request<QueryRequest>) -> Result<Option<Caller>, Status> {
        let (image, caller) = (self.server.store().image(), caller_of(call));
        let Err(denial) = image
            .auth()
            .check_read(&caller, &KeyRange::prefix(CONFIG_PREFIX))
        else {
            return Ok(None);
        };
        let (access, query) = (Access::new(&image, &caller), call.get_ref());
        let mut named = query.parameters.iter().filter(|it| it.name == "service");
        let is_allowed = matches!(query.view.parse::<ViewName>(), Ok(ViewName::Instances))
            && access.check_reader().is_ok()
            && named.all(|it| access.may_read_namespace(split_name(&it.value).0));
        match is_allowed {
            true => Ok(Some(caller)),
            false => Err(Proposed::No.mark(auth_error(denial))),
        }
    }
}

impl views_server::Views for UserViews {
    async fn query(
        &self,
        request: Request<QueryRequest>,
    ) -> Result<Response<QueryResponse>, Status> {
        let team = self.authorize(&request)?;
        respond(&self.views, request.into_inner(), team).await
    }
}

/// For identities, whose role the port's guard has checked.
impl views_server::Views for Views {
    async fn query(
        &self,
        request: Request<QueryRequest>,
    ) -> Result<Response<QueryResponse>, Status> {
        respond(self, request.into_inner(), None).await
    }
}

async fn respond(
    views: &Views,
    request: QueryRequest,
    team: Option<Caller>,
) -> Result<Response<QueryResponse>, Status> {
    let QueryRequest { view, parameters } = request;
    let parameters = Vec::from_iter(parameters.into_iter().map(|it| (it.name, it.value)));
    let json = views
        .query_as(team, &view, parameters)
        .await
        .map_err(status)?;
    Ok(Response::new(QueryResponse { json }))
}

fn status(error: ViewError) -> Status {
    let message = format!("skein: {error}");
    Proposed::No.mark(match error {
        ViewError::Invalid(_) => Status::invalid_argument(message),
        ViewError::NotFound(_) => Status::not_found(message),
        ViewError::Unavailable(_) => Status::unavailable(message),
    })
}
