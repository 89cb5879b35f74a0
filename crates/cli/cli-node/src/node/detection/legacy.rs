//! Reads a profile of release 0.2, which did not record whether it had detected its address.

use model::Host;

use super::{Choice, Routes};

/// An address that differs from the route may be the outside of a NAT, so it stays. The node saves
/// the result in its profile.
pub(super) fn choose(routes: Routes) -> Choice {
    let Routes {
        previous,
        current,
        is_previous_local,
        ..
    } = routes;
    let notice = (!is_previous_local).then(|| {
        format!(
            "this node advertises {previous}, which is not an address of this machine; if it has \
             moved, start it once with --advertise"
        )
    });
    let is_detected = is_previous_local && current == previous;
    Choice::new(Host::Ip(previous), is_detected, notice)
}
