//! `skein.report.v1.Views`. The port's guards have checked that the caller may read the config.

use control_api::report::{QueryRequest, QueryResponse, views_server};
use mesh_report::view::ViewError;
use store_api::verdict::Proposed;
use tonic::{Request, Response, Status};

use crate::views::query::Views;

impl views_server::Views for Views {
    async fn query(
        &self,
        request: Request<QueryRequest>,
    ) -> Result<Response<QueryResponse>, Status> {
        let QueryRequest { view, parameters } = request.into_inner();
        let parameters = parameters.into_iter().map(|it| (it.name, it.value));
        let json = Self::query(self, &view, parameters.collect()).await;
        let json = json.map_err(status)?;
        Ok(Response::new(QueryResponse { json }))
    }
}

fn status(error: ViewError) -> Status {
    let message = format!("skein: {error}");
    Proposed::No.mark(match error {
        ViewError::Invalid(_) => Status::invalid_argument(message),
        ViewError::NotFound(_) => Status::not_found(message),
        ViewError::Unavailable(_) => Status::unavailable(message),
    })
}
