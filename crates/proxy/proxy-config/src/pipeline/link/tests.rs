//! Tests that linking is incremental.

use super::*;
use crate::kind::virtual_host::VirtualHostSpec;
use crate::pipeline::set::Change;
use crate::value::name::Name;

/// `count` clusters, and a virtual host for each that routes there.
fn large(count: usize) -> ConfigSet {
    let pair = |kind: &str, name: String, fields: String| {
        let key = format!("/skein/config/default/{kind}/{name}");
        let common = format!(r#""schema":1,"kind":"{kind}","namespace":"default","name":"{name}""#);
        (key, format!("{{{common},{fields}}}"), 1)
    };
    let both = (0..count).flat_map(|at| {
        let endpoints = r#""endpoints":["10.0.0.1:80"]"#.to_owned();
        let routes = format!(r#""domains":["h{at}.test"],"routes":[{{"to":"c{at}"}}]"#);
        [
            pair("Cluster", format!("c{at}"), endpoints),
            pair("VirtualHost", format!("h{at}"), routes),
        ]
    });
    ConfigSet::from_pairs(both)
}

#[test]
fn relinks_only_what_changed() {
    let base = large(2000);
    let linked = Linked::default().advance(&base);
    let touched = linked.changed_since(&Linked::default());
    assert_eq!((linked.errors(), touched.len()), (Vec::new(), 4000));
    let mut changed = base;
    let key = b"/skein/config/default/Cluster/c7";
    let value = br#"{"schema":1,"kind":"Cluster","namespace":"default","name":"c7","endpoints":["10.0.0.9:80"]}"#;
    changed.apply([Change {
        key,
        value: Some(value),
        mod_revision: 2,
    }]);
    let next = linked.advance(&changed);
    let touched = next.changed_since(&linked);
    let touched: Vec<String> = touched.iter().map(ToString::to_string).collect();
    assert_eq!(touched, ["Cluster/c7", "VirtualHost/h7"]);
    // Linking the same set again changes nothing.
    assert_eq!(next.advance(&changed).changed_since(&next).len(), 0);
}

#[test]
fn a_route_index_is_rebuilt_only_when_its_virtual_host_changes() {
    let put = |set: &mut ConfigSet, kind: &str, fields: &str| {
        let common = format!(r#""schema":1,"kind":"{kind}","namespace":"default","name":"a""#);
        set.apply([Change {
            key: format!("/skein/config/default/{kind}/a").as_bytes(),
            value: Some(format!("{{{common},{fields}}}").as_bytes()),
            mod_revision: 1,
        }]);
    };
    let mut set = ConfigSet::default();
    put(&mut set, "Cluster", r#""endpoints":["10.0.0.1:80"]"#);
    // The second route is never reached.
    let routes = r#""domains":["*"],"routes":[{"to":"a"},{"to":"a"}]"#;
    put(&mut set, "VirtualHost", routes);
    let first = Linked::default().advance(&set);
    put(&mut set, "Cluster", r#""endpoints":["10.0.0.2:80"]"#);
    let moved = first.advance(&set);
    let routes = r#""domains":["*"],"routes":[{"to":"a"}]"#;
    put(&mut set, "VirtualHost", routes);
    let changed = moved.advance(&set);
    let host = |linked: &Linked| {
        let name = "a".parse::<Name>().unwrap().within(&"default".into());
        linked.outputs.get::<VirtualHostSpec>(&name).unwrap()
    };
    assert!(host(&moved).shares_index_with(&host(&first)));
    assert!(!host(&changed).shares_index_with(&host(&moved)));
    let endpoint = |linked: &Linked| {
        let host = host(linked);
        let (_, route) = host.routes().next().unwrap();
        let to = route.action.split().unwrap();
        to.targets[0].cluster.endpoints[0].address.to_string()
    };
    assert_eq!(endpoint(&moved), "10.0.0.2:80");
    let ids = set.resources().map(|it| it.id()).collect();
    let warnings = [&first, &moved, &changed].map(|linked| linked.warnings(&ids).len());
    assert_eq!(warnings, [1, 1, 0]);
}
