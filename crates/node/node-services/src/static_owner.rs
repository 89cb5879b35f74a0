//! Notices when another user has taken the address of a static instance.
//!
//! The check applies to a Service with a `user`, and to addresses on this machine. A socket of root
//! passes, since systemd and container runtimes listen on behalf of other users.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::User;
use node_base::blocking;
use node_base::state::active_config::ActiveConfig;
use proxy_config::Address;
use proxy_config::compiled::{ResourceName, UnixUser};
use service_local::owner;
use tokio::sync::watch;
use tokio::time::sleep;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the owner of one static instance's socket.
pub(crate) struct StaticOwner {
    pub(crate) service: ResourceName,
    pub(crate) address: Address,
    pub(crate) active: watch::Receiver<Arc<ActiveConfig>>,
}

impl StaticOwner {
    /// Waits until another user listens on the address.
    pub(crate) async fn taken(&self) {
        while self.other_user().await.is_none() {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Waits until no other user listens on the address.
    pub(crate) async fn released(&self) {
        let Some(uid) = self.other_user().await else {
            return;
        };
        tracing::error!(
            service = %self.service,
            address = %self.address,
            uid,
            "another user listens on the address of a static instance, which is not registered"
        );
        while self.other_user().await.is_some() {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// The user that listens on the address, if the Service does not permit it.
    pub(crate) async fn other_user(&self) -> Option<u32> {
        let (user, address) = (self.user()?, self.address.clone());
        blocking::run(move || listening_uid(&address).filter(|uid| !is_permitted(*uid, &user)))
            .await
    }

    fn user(&self) -> Option<UnixUser> {
        let active = self.active.borrow();
        let service = active.compiled.config.services.get(&self.service)?;
        service.user.clone()
    }
}

/// The user that listens on `address`, if it is on this machine. It blocks.
fn listening_uid(address: &Address) -> Option<u32> {
    match address {
        Address::Ip(address) => Some(owner::of_local_listener(*address).ok()??.uid),
        Address::Unix(path) => Some(std::fs::metadata(&**path).ok()?.uid()),
        Address::Name(_) => None,
    }
}

/// Looks the user up, which blocks.
fn is_permitted(uid: u32, user: &UnixUser) -> bool {
    uid == 0
        || match user {
            UnixUser::Id(permitted) => uid == *permitted,
            UnixUser::Name(name) => {
                User::from_name(name).is_ok_and(|it| it.is_some_and(|it| it.uid.as_raw() == uid))
            }
        }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn finds_the_user_of_a_port_and_of_a_socket_file() {
        let uid = Some(rustix::process::geteuid().as_raw());
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(listening_uid(&Address::Ip(tcp.local_addr().unwrap())), uid);

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let address = Address::Unix(path.to_str().unwrap().into());
        assert_eq!(listening_uid(&address), None);
        let _unix = UnixListener::bind(&path).unwrap();
        assert_eq!(listening_uid(&address), uid);
    }

    #[test]
    fn only_the_services_user_and_root_are_permitted() {
        let by_id = UnixUser::Id(2001);
        assert!(is_permitted(2001, &by_id) && is_permitted(0, &by_id));
        assert!(!is_permitted(2002, &by_id));
        assert!(!is_permitted(2002, &UnixUser::Name("no-such-user".into())));
    }
}
