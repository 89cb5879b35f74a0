//! Keeps a client's endpoints in step with the store's members.

use std::sync::Arc;
use std::time::Duration;

use model::HostPort;
use store_api::etcdserverpb::{Member, MemberListRequest};
use tokio::time::sleep;

use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::identity::Identity;

/// How often the members are listed. A server must be known before the last known one stops.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

impl Client {
    /// Also uses the servers in the store's member list, at the addresses that they advertise, and
    /// follows that list. The given endpoints stay in use. A client from a login needs no such call.
    #[must_use]
    pub fn follow_members(self) -> Self {
        let client = self.for_background();
        let endpoints = self.endpoints();
        let given = Vec::from_iter(
            endpoints
                .order()
                .map(|index| endpoints.get(index).address.clone()),
        );
        self.with_task(async move {
            loop {
                if let Some(members) = client.members().await {
                    // From another machine or a tunnel, a server's loopback address would reach an unrelated store.
                    let is_nearby = addresses(&members)
                        .any(|it| is_local(it) && given.iter().any(|own| own == it));
                    let listed = addresses(&members).filter(|it| is_nearby || !is_local(it));
                    client.use_endpoints(given.iter().map(String::as_str).chain(listed));
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }

    /// Renews `identity`, and follows its servers unless it was given endpoints.
    #[doc(hidden)]
    #[must_use]
    pub fn follow_identity(self, identity: Arc<Identity>) -> Self {
        let client = self.for_background();
        let domain = identity.credentials().trust.trust_domain;
        let login = self.with_login(domain, identity.refreshes());
        login.with_task(async move {
            if identity.has_fixed_endpoints() {
                return identity.keep_fresh().await;
            }
            let refreshed =
                || client.use_endpoints(identity.endpoints().iter().map(String::as_str));
            // Only a server in the identity's trust document is accepted, so a change must refresh that.
            let poll = async {
                let mut last = None;
                loop {
                    sleep(POLL_INTERVAL).await;
                    let Some(members) = client.members().await else {
                        continue;
                    };
                    let trusted = identity.credentials().trust.client_addresses().count();
                    if trusted < members.len() || last.as_ref() != Some(&members) {
                        identity.refreshes().request();
                    }
                    last = Some(members);
                }
            };
            tokio::join!(identity.keep_fresh_and(refreshed), poll);
        })
    }

    async fn members(&self) -> Option<Vec<Member>> {
        let listed = self.member_list(MemberListRequest::default()).await.ok()?;
        Some(listed.members).filter(|members| !members.is_empty())
    }

    fn use_endpoints<'a>(&self, addresses: impl Iterator<Item = &'a str>) {
        let options = self.options();
        let create = |address: &str| {
            Endpoint::parse(address, options.connect_timeout, options.tls.as_ref()).ok()
        };
        self.endpoints().replace(addresses, create);
    }
}

/// Without their schemes, so that a client with TLS never goes without. etcd's learners refuse calls.
fn addresses(members: &[Member]) -> impl Iterator<Item = &str> {
    let urls = members
        .iter()
        .filter(|it| !it.is_learner)
        .flat_map(|it| &it.client_ur_ls);
    urls.filter_map(|url| Some(url.split_once("://")?.1.trim_end_matches('/')))
}

fn is_local(address: &str) -> bool {
    address
        .parse::<HostPort>()
        .is_ok_and(|it| it.host().is_loopback() || it.host().is_wildcard())
}
