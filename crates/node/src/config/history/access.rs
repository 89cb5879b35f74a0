//! The permissions for the history and for roll-outs, which concern the whole config.

use model::CONFIG_PREFIX;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Command, DeleteOp, Image, KeyRange};
use store_server::auth_error;
use tonic::Status;

/// Checks that `caller` may read all of the config.
pub(crate) fn check_read(image: &Image, caller: &Caller) -> Result<(), Status> {
    let config = KeyRange::prefix(CONFIG_PREFIX);
    let checked = image.auth().check_read(caller, &config);
    checked.map_err(|error| Proposed::No.mark(auth_error(error)))
}

/// Checks that `caller` may write all of the config.
pub(crate) fn check_write(image: &Image, caller: &Caller) -> Result<(), Status> {
    let delete_all = Command::Delete(DeleteOp::new(KeyRange::prefix(CONFIG_PREFIX)));
    let checked = image.check_command(caller, &delete_all);
    checked.map_err(|error| Proposed::No.mark(auth_error(error)))
}
