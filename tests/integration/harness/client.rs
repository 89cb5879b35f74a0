//! Calls to a node's client port from the test's own process, which cost far less than a command.

use std::time::Duration;

use control_api::v1::mesh_client::MeshClient;
use control_api::v1::{StatusRequest, StatusResponse};
use mesh_identity::CredentialsDir;
use store_api::mvccpb::KeyValue;
use store_client::identity::Identity;
use store_client::{Client, ClientError, ClientOptions};

use super::node::Node;

/// The same as a command's `SKEIN_TIMEOUT`.
const TIMEOUT: Duration = Duration::from_secs(20);

impl Node {
    /// Writes a key, and returns the revision.
    #[track_caller]
    pub(crate) fn put(&self, key: &str, value: &str) -> i64 {
        let put = |client: Client| async move { client.keys().put(key, value).await };
        self.with_client(put).expect("the key is written")
    }

    /// Reads all keys that start with `prefix`.
    #[track_caller]
    pub(crate) fn list(&self, prefix: &str) -> Vec<KeyValue> {
        let list = |client: Client| async move { client.keys().list(prefix).await };
        self.with_client(list).expect("the keys are read")
    }

    /// The response that `skein status` is based on, or `None` if the call fails.
    pub(super) fn mesh_status(&self) -> Option<StatusResponse> {
        let status = |client: Client| async move {
            let response = client.read(|channel| async move {
                MeshClient::new(channel).status(StatusRequest {}).await
            });
            response.await
        };
        Some(self.with_client(status).ok()?.into_inner())
    }

    /// Presents the node's own credentials if it has any. It does not use [`Node::tls`].
    fn with_client<T, F>(&self, call: impl FnOnce(Client) -> F + Send) -> Result<T, String>
    where
        T: Send,
        F: Future<Output = Result<T, ClientError>>,
    {
        let (address, mut tls) = (self.client(), None);
        if self.has_credentials() {
            let dir = CredentialsDir::of_node(&self.data);
            let identity = Identity::load(dir, None, Vec::new(), TIMEOUT);
            tls = Some(identity.map_err(|error| error.to_string())?.dialer());
        }
        let options = ClientOptions {
            deadline: TIMEOUT,
            connect_timeout: TIMEOUT,
            tls,
            credentials: None,
        };
        let run = move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build().expect("a runtime");
            let result = runtime.block_on(async move {
                let client = Client::new([address], options).expect("a valid endpoint");
                call(client).await
            });
            result.map_err(|error| error.to_string())
        };
        // On a thread of its own, because the caller may be inside a runtime.
        std::thread::scope(|scope| scope.spawn(run).join().expect("the call does not panic"))
    }
}
