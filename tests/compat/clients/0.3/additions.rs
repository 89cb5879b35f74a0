//! The handwritten API that release 0.3 added.

use std::error::Error;
use std::fmt::Debug;
use std::time::Duration;

use control_api::{MUST_WAIT, VOTER_WARNING, v1, voter_problem};
use store_client::{Client, ClientError, EnvError, LoadError, LoginError, LoginOptions};
use tls::{Credentials, MeshCredentials, MeshMaterial};

implements!(EnvError, LoginError: Clone + Error + Eq + Send + Sync);
implements!(EnvError: From<LoadError> + From<ClientError>);
implements!(LoginOptions: Clone + Debug + Default + Send + Sync);

const TEXTS: [&str; 2] = [MUST_WAIT, VOTER_WARNING];

fn reexports() {
    let _: Option<bytes::Bytes> = None::<store_client::Bytes>;
    let _: Option<store_api::authpb::Permission> = None::<store_client::authpb::Permission>;
    let _: Option<store_api::etcdserverpb::Member> = None::<store_client::etcdserverpb::Member>;
    let _: Option<store_api::mvccpb::Event> = None::<store_client::mvccpb::Event>;
    let _: Option<tls::Dialer> = None::<store_client::Dialer>;
    let _: Option<tonic::Code> = None::<store_client::Code>;
    let _: Option<tonic::Status> = None::<store_client::Status>;
    #[allow(unused_qualifications)]
    let _: Option<tonic::Status> = None::<store_client::tonic::Status>;
}

fn invalid_variable() -> Option<&'static str> {
    let client: Result<Client, EnvError> = Client::from_env();
    match client.err()? {
        EnvError::Missing(name) | EnvError::NotUtf8(name) => Some(name),
        _ => None,
    }
}

fn environment_errors(tls: LoadError, endpoint: ClientError) -> [EnvError; 2] {
    [EnvError::Tls(tls), EnvError::Endpoint(endpoint)]
}

async fn log_in(context: Option<String>, endpoints: Vec<String>) -> Result<Client, LoginError> {
    let _: Client = Client::from_login().await?;
    let mut login = LoginOptions::default();
    login.context = context;
    login.endpoints = endpoints;
    login.deadline = Duration::from_secs(30);
    login.connect_timeout = Duration::from_secs(10);
    Client::from_login_with(login).await
}

fn login_failure(error: LoginError) -> Option<String> {
    match error {
        LoginError::NotFound(text)
        | LoginError::Revoked(text)
        | LoginError::Unavailable(text)
        | LoginError::Invalid(text) => Some(text),
        _ => None,
    }
}

fn problem(node: &v1::NodeStatus) -> Option<&str> {
    voter_problem(node)
}

fn has_certificate(credentials: &Credentials) -> bool {
    credentials.has_certificate()
}

fn anchor(material: MeshMaterial<'_>, pem: &str) -> Result<(), LoadError> {
    MeshCredentials::with_anchor(material, pem)?.replace_with_anchor(material, pem)
}
