//! `skein.report.v1.Views`, for the identities of the mesh and for etcd users.

use control_api::report::{QueryRequest, QueryResponse, views_server};
use mesh_report::view::{TeamAccess, ViewError, ViewName};
use node_config::scope;
use store_api::verdict::Proposed;
use store_mvcc::Caller;
use store_server::StoreServer;
use tonic::{Request, Response, Status};

use crate::views::instances::split_name;
use crate::views::query::Views;

/// The views for etcd users. One that may not read all config gets only some views, of the
/// namespaces that it may read.
#[derive(Clone)]
pub struct UserViews {
    pub views: Views,
    pub server: StoreServer,
}

impl UserViews {
    /// Returns the caller if it may see only a part of the view.
    fn authorize(&self, call: &Request<QueryRequest>) -> Result<Option<Caller>, Status> {
        let query = call.get_ref();
        let view = query.view.parse::<ViewName>();
        let teams = view.map_or(TeamAccess::Denied, |it| it.spec().teams);
        let mut parameters = query.parameters.iter();
        scope::team(&self.server.store().image(), call, |access| match teams {
            TeamAccess::Denied => false,
            TeamAccess::Allowed => true,
            TeamAccess::InOwnNamespace(name) => parameters
                .filter(|it| it.name == name)
                .all(|it| access.may_read_namespace(split_name(&it.value).0)),
            TeamAccess::Without(name) => parameters.all(|it| it.name != name),
        })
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
