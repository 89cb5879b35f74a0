//! Sends a session its Settings and restart permits, and passes its holder's reports on.

use std::convert::Infallible;
use std::time::Duration;

use proxy_config::compiled::ResourceName;
use service_local::protocol::NodeMessage;
use tokio::time::timeout;

use super::peer::Peer;
use crate::certificates::Hold;
use crate::settings::{LocalSettings, Member, Subscription};

/// How long the state of a command that already runs may take to follow its holder's request.
const STATE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a version waits for the holder to take the previous one. A slow holder skips versions.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(5);

/// The Settings of one session.
pub(super) struct SettingsFeed<'a> {
    pub(super) subscription: Subscription,
    hold: &'a Hold,
    peer: &'a Peer,
}

impl<'a> SettingsFeed<'a> {
    /// Sends the first Settings. Only a command that already runs can do without them.
    pub(super) async fn start(
        settings: &LocalSettings,
        service: &ResourceName,
        member: Member,
        hold: &'a Hold,
        peer: &'a Peer,
    ) -> Self {
        let is_running = || peer.until(|it| it.settings.is_some());
        if settings.is_selective(service) {
            let _ = timeout(STATE_TIMEOUT, is_running()).await;
        }
        let state = peer.reported.borrow().settings.clone();
        let feed = Self {
            subscription: settings.subscribe(service, member, state),
            hold,
            peer,
        };
        let mut offers = feed.subscription.offers.clone();
        let offered = async {
            tokio::select! {
                _ = offers.wait_for(|it| it.settings.is_some()) => {}
                () = is_running() => {}
            }
        };
        let reason = || {
            format!(
                "the settings of {service}: {}",
                feed.subscription.error().unwrap_or_default()
            )
        };
        peer.report_if_slow(offered, reason).await;
        feed.send_offer().await;
        feed
    }

    pub(super) async fn follow(&self) -> Infallible {
        let (mut offers, mut reports) =
            (self.subscription.offers.clone(), self.peer.reported.clone());
        let sending = async {
            while offers.changed().await.is_ok() {
                if let Some(version) = self.send_offer().await {
                    let received = self
                        .peer
                        .until(|it| it.settings.iter().any(|it| it.offered == version));
                    let _ = timeout(RECEIPT_TIMEOUT, received).await;
                }
            }
        };
        let receiving = async {
            while reports.changed().await.is_ok() {
                self.report();
            }
        };
        tokio::join!(sending, receiving);
        std::future::pending().await
    }

    /// Returns the version, if there is an offer.
    async fn send_offer(&self) -> Option<Option<String>> {
        let offer = self.subscription.offers.borrow().clone();
        // One change can both revoke the permission and bring new Secrets, so this check comes last.
        let settings = offer.settings.filter(|_| self.hold.is_permitted())?;
        let version = settings.version.clone();
        self.peer.send(NodeMessage::History(offer.history)).await;
        self.peer.send_settings(settings).await;
        if let Some(order) = offer.order {
            self.peer.send(NodeMessage::RestartOrder(order)).await;
        }
        if let Some(verdict) = offer.verdict {
            self.peer.send(NodeMessage::Verdict(verdict)).await;
        }
        if offer.is_permitted {
            let version = version.clone();
            self.peer.send(NodeMessage::Restart { version }).await;
        }
        Some(version)
    }

    fn report(&self) {
        let reported = self.peer.reported.borrow();
        self.subscription
            .report(reported.settings.clone(), reported.wants_drain);
    }
}

impl Drop for SettingsFeed<'_> {
    /// A crash is reported just before the session ends.
    fn drop(&mut self) {
        self.report();
        if self.peer.reported.borrow().is_lost {
            self.subscription.lose();
        }
    }
}
