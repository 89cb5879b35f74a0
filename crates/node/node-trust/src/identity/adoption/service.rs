//! `skein.identity.v1.Adoption`: starts and ends an adoption, and reports its progress.

use std::fmt::Display;
use std::time::Duration;

use control_api::identity::{AdoptRequest, AdoptResponse, adoption_server};
use mesh_identity::{
    CERTIFICATE_TTL_DEFAULT, CaRecord, GossipKeys, GossipRecord, IdentityRecord, Role, SecretKey,
    TrustDomain, record_key, unix_now,
};
use store_mvcc::Image;
use store_server::caller_of;
use tonic::{Code, Request, Response, Status};

use super::state::{self, Adoption, MEMBERS, PHASE, Phase, Progress};
use crate::identity::ca_state::{self, Stored};
use crate::identity::{errors, stored, users};
use crate::records::{self, Change};

impl adoption_server::Adoption for Adoption {
    async fn adopt(
        &self,
        request: Request<AdoptRequest>,
    ) -> Result<Response<AdoptResponse>, Status> {
        let image = self.records.image().await?;
        let checked = image.auth().check_root(&caller_of(&request));
        checked.map_err(|_| store_api::errors::permission_denied())?;
        let has_certificate = rpc::peer(request.extensions()).is_some();
        let request = request.into_inner();
        match (ca_state::ca(&image).ok(), request.finish) {
            (None, true) => return Err(refused("nothing to finish; run `skein ca adopt` first")),
            (None, false) => self.start(&request).await?,
            (Some(ca), true) if ca.value.adopting => {
                self.finish(&image, ca, has_certificate).await?;
            }
            (Some(_), _) => {}
        }
        let image = self.records.image().await?;
        let ca = ca_state::ca(&image)?.value;
        check_settings(&request, &ca)?;
        Ok(Response::new(self.report(&image, &ca)))
    }
}

impl Adoption {
    async fn start(&self, request: &AdoptRequest) -> Result<(), Status> {
        let trust_domain = match &*request.trust_domain {
            "" => TrustDomain::generate(),
            name => name.parse().map_err(errors::invalid)?,
        };
        let ttl = match request.certificate_ttl_seconds {
            0 => CERTIFICATE_TTL_DEFAULT,
            seconds => Duration::from_secs(seconds),
        };
        let now = unix_now();
        let (mut ca, keys) = CaRecord::generate(trust_domain, ttl, now).map_err(errors::invalid)?;
        ca.adopting = true;
        let keys = self.records.seal(record_key::CA, &keys.to_secret()).await?;
        let gossip = self.first_gossip_keys().to_secret();
        let gossip = self.records.seal(record_key::GOSSIP, &gossip).await?;
        let change = Change::new()
            .expect(record_key::CA, 0)
            .put(record_key::CA, &ca, Some(keys))
            .put(record_key::GOSSIP, &GossipRecord::new(now), Some(gossip))
            .put(PHASE, &Phase::Enrolling, None);
        // Otherwise another call has started the adoption.
        if self.records.commit(change).await? {
            tracing::info!(trust_domain = %ca.trust_domain, "adopting the built-in CA");
        }
        Ok(())
    }

    /// Restarted members must gossip, and share rate limits, with those that have not restarted.
    fn first_gossip_keys(&self) -> GossipKeys {
        let (mut hash_secret, current) = (SecretKey::generate(), self.gossip_keys.hash_secret());
        hash_secret.0[..current.len()].copy_from_slice(&current);
        GossipKeys::new(SecretKey(self.gossip_keys.primary_key()), hash_secret)
    }

    async fn finish(
        &self,
        image: &Image,
        ca: Stored<CaRecord>,
        has_certificate: bool,
    ) -> Result<(), Status> {
        let report = self.report(image, &ca.value);
        let pending = [report.enrolling, report.awaiting_restart].concat();
        if !pending.is_empty() {
            return Err(refused(format_args!(
                "these members do not use the built-in CA yet: {}; restart them one at a time, or \
                 remove those that are gone",
                pending.join(", ")
            )));
        }
        if !has_certificate {
            return Err(refused(
                "--finish needs a certificate of the built-in CA, so that you keep access; pass \
                 --data-dir on a node, or run `skein login`",
            ));
        }
        users::set_up(&self.server, &self.info.options.limits).await?;

        let Stored { record, mut value } = ca;
        value.adopting = false;
        let change = Change::new()
            .expect(record_key::CA, record.revision)
            .put(record_key::CA, &value, record.secret)
            .put(PHASE, &Phase::ReplacingKeys, None);
        let members = records::list(image, MEMBERS);
        let change = members.keys().fold(change, |it, key| it.delete(key));
        let has_left = |it: &IdentityRecord| {
            it.role == Role::Server && !report.restarted.iter().any(|name| name == it.name.as_str())
        };
        let left: Vec<_> = stored::identities(image)
            .into_iter()
            .filter(has_left)
            .collect();
        if !self
            .records
            .commit(state::revoke(change, image, &left))
            .await?
        {
            return Err(errors::error(
                Code::Unavailable,
                "the CA changed meanwhile; try again",
            ));
        }
        tracing::info!("the mesh has adopted the built-in CA");
        Ok(())
    }

    fn report(&self, image: &Image, ca: &CaRecord) -> AdoptResponse {
        let status = self.server.store().status();
        let names = |progress| {
            let members = status.members().filter(|_| ca.adopting);
            let members = members.filter(|member| state::progress(image, member.id) == progress);
            let mut names: Vec<_> = members.map(|member| member.name.clone()).collect();
            names.sort_unstable();
            names
        };
        AdoptResponse {
            trust_domain: ca.trust_domain.to_string(),
            enrolling: names(None),
            awaiting_restart: names(Some(Progress::Enrolled)),
            restarted: names(Some(Progress::Restarted)),
            finished: !ca.adopting,
        }
    }
}

/// A setting that differs from the existing CA's must not be ignored silently.
fn check_settings(request: &AdoptRequest, ca: &CaRecord) -> Result<(), Status> {
    let (domain, ttl) = (ca.trust_domain.as_str(), ca.certificate_ttl_seconds);
    if ["", domain].contains(&&*request.trust_domain)
        && [0, ttl].contains(&request.certificate_ttl_seconds)
    {
        return Ok(());
    }
    Err(refused(format_args!(
        "the mesh already has a CA, with the trust domain {domain} and a certificate TTL of {}; \
         these cannot be changed",
        proxy_config::Time(Duration::from_secs(ttl))
    )))
}

fn refused(message: impl Display) -> Status {
    errors::error(Code::FailedPrecondition, message)
}
