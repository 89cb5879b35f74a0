//! The result of an instance's last health check, which a verdict does not explain.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use proxy_config::compiled::HealthCheck;

/// The last check that a health checker has finished. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct LastCheck(Arc<Mutex<Option<Finished>>>);

#[derive(Debug)]
struct Finished {
    address: SocketAddr,
    probe: HealthCheck,
    result: Result<(), String>,
}

impl LastCheck {
    /// `None` until this very check has run: the result of another is no evidence for it.
    pub fn result(&self, address: SocketAddr, probe: &HealthCheck) -> Option<Result<(), String>> {
        let last = self.0.lock();
        let last = last.as_ref()?;
        (last.address == address && last.probe == *probe).then(|| last.result.clone())
    }

    pub(super) fn set(&self, address: SocketAddr, probe: &HealthCheck, result: Result<(), String>) {
        *self.0.lock() = Some(Finished {
            address,
            probe: probe.clone(),
            result,
        });
    }
}
