//! Reports the DNS names of endpoints that fail, because such a name may have a new address.

use std::fmt;

use parking_lot::RwLock;
use proxy_config::DnsName;
use proxy_config::compiled::{Endpoint, EndpointSource};

use super::{Dialer, LocalDialer};

type Observer = Box<dyn Fn(&DnsName) + Send + Sync>;

#[derive(Default)]
pub(super) struct FailedNames(RwLock<Option<Observer>>);

impl fmt::Debug for FailedNames {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("FailedNames")
            .finish_non_exhaustive()
    }
}

impl LocalDialer {
    pub(crate) fn observe_failed_names(&self, observer: Observer) {
        *self.0.failed_names.0.write() = Some(observer);
    }
}

impl Dialer {
    /// Reports the name that `endpoint` was resolved from, if any.
    #[cold]
    pub(crate) fn report_failed_name(&self, endpoint: &Endpoint) {
        if let EndpointSource::Resolved(name) | EndpointSource::SrvTarget { name, .. } =
            &endpoint.source
            && let Some(observer) = &*self.local.0.failed_names.0.read()
        {
            observer(name);
        }
    }
}
