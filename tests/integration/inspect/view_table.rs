//! A node accepts the parameters, and gives teams the access, that the table of views declares.

use mesh_report::view::{TeamAccess, ViewName};

use crate::harness::{Lines, Login, Response, SecureMesh, get};
use crate::identity::access::words;

/// Starts `skein ui`, and returns a function that sends it a query.
fn ui(login: &Login, flags: &str) -> impl Fn(&str) -> Response + use<> {
    let command = words("ui --no-open --timeout=60s");
    let process = Lines::spawn(login.command().args(command).args(words(flags)));
    let url = process.next();
    move |query| {
        let _running = &process;
        let parts = Vec::from_iter(url.split('/'));
        let (address, token) = (parts[2], parts[3]);
        let path = format!("/{token}/ui/api/{query}");
        get(address.parse().unwrap(), address, &path).unwrap()
    }
}

#[test]
fn every_view_has_the_declared_parameters_and_access_for_teams() {
    let mesh = SecureMesh::for_services(1);
    for line in [
        "user add shop --new-password pw",
        "role add shop",
        "role grant-permission shop read /skein/config/shop/ --prefix",
        "user grant-role shop shop",
    ] {
        mesh.skein(&words(line)).ok();
    }
    let login = mesh.login("viewer");
    let viewer = ui(&login, "--keys");
    let team = ui(&login, "--user shop:pw --keys /skein/config/shop/");

    for view in ViewName::ALL {
        let spec = view.spec();
        let unknown = viewer(&format!("{view}?unknown=1"));
        let remedy = match spec.parameters {
            [] => "has no parameters".to_owned(),
            accepted => format!("use {}\"", accepted.join(", ")),
        };
        assert_eq!(unknown.status, 400, "{view}");
        assert!(unknown.body.contains(&remedy), "{view}: {}", unknown.body);

        let response = match view {
            ViewName::Explain => team("explain?url=http://shop.test/"),
            _ => team(view.as_str()),
        };
        let is_denied = spec.teams == TeamAccess::Denied;
        let status = if is_denied { 403 } else { 200 };
        assert_eq!(response.status, status, "{view}: {}", response.body);

        for &name in spec.parameters {
            let is_refused = |query: &str| team(&format!("{view}?{query}")).status == 403;
            let refuses_own = is_denied || spec.teams == TeamAccess::Without(name);
            let refuses_other = refuses_own || spec.teams == TeamAccess::InOwnNamespace(name);
            let (own, other) = (format!("{name}=shop/a"), format!("{name}=other/a"));
            assert_eq!(is_refused(&own), refuses_own, "{view}?{own}");
            for query in [format!("{own}&{other}"), format!("{other}&{own}"), other] {
                assert_eq!(is_refused(&query), refuses_other, "{view}?{query}");
            }
        }
    }
    assert_eq!(team("unknown").status, 403);
}
