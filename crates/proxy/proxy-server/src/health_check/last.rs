//! The result of an instance's last health check, which a verdict does not explain.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_report::cause::Cause;
use parking_lot::Mutex;
use proxy_config::compiled::HealthCheck;

/// The last check that a health checker has finished. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct LastCheck(Arc<Mutex<Option<Finished>>>);

#[derive(Debug)]
struct Finished {
    address: SocketAddr,
    probe: HealthCheck,
    /// `None` if it has passed.
    cause: Option<Cause>,
}

impl LastCheck {
    /// `None` until this very check has run: the result of another is no evidence for it.
    pub fn result(&self, address: SocketAddr, probe: &HealthCheck) -> Option<Result<(), Cause>> {
        let last = self.0.lock();
        let last = last.as_ref()?;
        (last.address == address && last.probe == *probe).then(|| last.cause.map_or(Ok(()), Err))
    }

    /// Why the last check has failed, whichever probe it ran.
    pub fn cause(&self) -> Option<Cause> {
        self.0.lock().as_ref()?.cause
    }

    pub(super) fn set(&self, address: SocketAddr, probe: &HealthCheck, cause: Option<Cause>) {
        *self.0.lock() = Some(Finished {
            address,
            probe: probe.clone(),
            cause,
        });
    }
}
