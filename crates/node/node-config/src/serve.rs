//! What both `skein serve` and its node know about the resources of that command.

use proxy_config::Resource;
pub use proxy_config::migration::SERVE_OWNER as OWNER;
use proxy_config::resource::Spec;

/// The warning for a virtual host that also attaches to the listener of the redirects to HTTPS.
pub fn plain_text_warning(resource: &Resource) -> Option<&'static str> {
    let Spec::VirtualHost(host) = &resource.spec else {
        return None;
    };
    let is_public = host
        .domains
        .iter()
        .any(|it| !it.to_string().ends_with(".skein"));
    (is_public && host.listeners.is_none()).then_some(
        "it is also served in plain text on port 80; to redirect that to HTTPS, add `listeners: \
         [serve]`",
    )
}
