//! Decides whether a login may use `skein forward`. Only rules with `logins` take part.

use super::decision::Policy;
use super::rule::Rule;
use crate::kind::service::port::CallPort;
use crate::value::name::ResourceName;

/// A verified login.
#[derive(Debug, Clone, Copy)]
pub struct Login<'a> {
    /// Its name, which other logins may have too.
    pub name: &'a str,
    /// Its token prescribed the name. Otherwise its holder chose it, and it proves nothing.
    pub is_name_granted: bool,
    /// It needs no allow rule.
    pub is_admin: bool,
}

impl Policy {
    /// Decides whether `login` may connect to `port` of `service`.
    ///
    /// # Errors
    /// The reason for the denial.
    pub fn admit_login(
        &self,
        login: Login<'_>,
        service: &ResourceName,
        port: CallPort<'_>,
    ) -> Result<(), String> {
        let name = login.name;
        let enforced = || self.authorizations(service).filter(|it| !it.dry_run);
        let matches = |rule: &Rule| rule.names_login(name) && rule.matches_port(port);
        if let Some(rule) = enforced().flat_map(|it| &it.deny).find(|it| matches(it)) {
            return Err(format!("{} denies it", rule.name));
        }
        match enforced().flat_map(|it| &it.allow).any(matches) {
            _ if login.is_admin => Ok(()),
            true if login.is_name_granted => Ok(()),
            true => Err(format!(
                "its token did not grant that name; log in with one that has `--label name={name}`"
            )),
            false => Err(format!(
                "it is not an admin; allow `logins: [{name}]` in the Service's Authorization"
            )),
        }
    }
}
