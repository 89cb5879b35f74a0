//! Pins the table of views, because a change to it can break a script or expose config.

mod typescript;

use super::{MonitorAccess, TeamAccess, ViewName};

fn names(is_selected: impl Fn(ViewName) -> bool) -> String {
    let selected = ViewName::ALL.into_iter().filter(|it| is_selected(*it));
    Vec::from_iter(selected.map(ViewName::as_str)).join(" ")
}

#[test]
fn each_view_accepts_its_recorded_parameters() {
    let row = |view: ViewName| format!("{view}({})", view.spec().parameters.join(" "));
    let recorded = [
        "overview()",
        "graph(search focus show node limit)",
        "endpoints(cluster search state limit)",
        "instances(service limit settings)",
        "top(details by sort search node limit)",
        "errors(request_id node cluster host status search limit)",
        "events(kind node since_ms search limit)",
        "doctor(fresh can_stop)",
        "certificates()",
        "config(version kind search resource limit)",
        "history(before limit)",
        "version(version)",
        "diff(from to)",
        "rollouts()",
        "impact(version)",
        "explain(url method host header client_ip)",
        "services(search focus show limit observed)",
        "xds(limit)",
    ];
    assert_eq!(ViewName::ALL.map(row).as_slice(), recorded);
}

#[test]
fn monitors_have_their_recorded_access() {
    let with = |access| names(|it| it.spec().monitors == access);
    assert_eq!(
        names(|it| it.spec().monitors != MonitorAccess::Denied),
        "overview endpoints instances top events doctor certificates rollouts xds"
    );
    let (parameter, value) = ("details", "false");
    assert_eq!(with(MonitorAccess::Restricted { parameter, value }), "top");
}

#[test]
fn teams_have_their_recorded_access() {
    let with = |access| names(|it| it.spec().teams == access);
    assert_eq!(
        names(|it| it.spec().teams != TeamAccess::Denied),
        "endpoints instances top errors events doctor certificates explain"
    );
    assert_eq!(with(TeamAccess::InOwnNamespace("service")), "instances");
    assert_eq!(with(TeamAccess::InOwnNamespace("cluster")), "endpoints");
    assert_eq!(with(TeamAccess::Without("can_stop")), "doctor");
}

#[test]
fn names_are_unique_and_access_rules_name_real_parameters() {
    for view in ViewName::ALL {
        assert_eq!(view.as_str().parse(), Ok(view));
        let spec = view.spec();
        if let MonitorAccess::Restricted { parameter, .. } = spec.monitors {
            assert!(spec.parameters.contains(&parameter), "{view}");
        }
        if let TeamAccess::InOwnNamespace(parameter) | TeamAccess::Without(parameter) = spec.teams {
            assert!(spec.parameters.contains(&parameter), "{view}");
        }
    }
}
