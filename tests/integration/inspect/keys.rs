//! The dashboard's view of keys shows what the user of `skein ui` may read, and nothing more.

use serde_json::{Value, json};

use crate::harness::{Lines, Login, Response, SecureMesh, get};
use crate::identity::access::words;

const SECRET: &str = "key=other/password&value=true";

struct Ui {
    _process: Lines,
    address: String,
    token: String,
}

impl Ui {
    fn start(login: &Login, flags: &[&str]) -> Self {
        let command = words("ui --no-open --timeout=60s");
        let process = Lines::spawn(login.command().args(command).args(flags));
        let url = process.next();
        let parts: Vec<_> = url.split('/').collect();
        Self {
            _process: process,
            address: parts[2].to_owned(),
            token: parts[3].to_owned(),
        }
    }

    fn get(&self, query: &str) -> Response {
        self.fetch(&format!("api/keys?{query}"))
    }

    fn fetch(&self, path: &str) -> Response {
        let path = format!("/{}/ui/{path}", self.token);
        get(self.address.parse().unwrap(), &self.address, &path).unwrap()
    }

    fn json(&self, query: &str) -> Value {
        let response = self.get(query);
        assert_eq!(response.status, 200, "{query}: {}", response.body);
        serde_json::from_str(&response.body).unwrap()
    }

    fn assert_refused(&self, query: &str, status: u16, reason: &str) {
        let response = self.get(query);
        assert_eq!(response.status, status, "{query}: {}", response.body);
        assert!(response.body.contains(reason), "{query}: {}", response.body);
    }
}

#[test]
fn keys_are_shown_only_with_permission_to_read_them() {
    let mesh = SecureMesh::start(1);
    let entry = |key: &str, value: &str| json!({ "key": key, "value_text": value });
    let mut keys = Vec::from_iter((0..150).map(|n| entry(&format!("app/many/{n:03}"), "")));
    keys.extend([
        entry("app/text", &"€".repeat(30_000)),
        entry("other/password", "hunter2"),
        json!({ "key_base64": "YXBwL/8=", "value_base64": "AEH/" }),
    ]);
    let file = json!({ "format": "skein-kv-1", "keys": keys }).to_string();
    mesh.skein_with_input(&["kv", "import"], file.as_bytes())
        .ok();
    for command in [
        "put app/leased hunter2 --ttl 1h",
        "role add app",
        "role grant-permission app read app/ --prefix",
        "user add ann --new-password secret",
        "user grant-role ann app",
    ] {
        mesh.skein(&words(command)).ok();
    }

    let viewer = mesh.login("viewer");
    let mut ui = Ui::start(&viewer, &[]);
    assert!(ui.get("").body.contains("other/"));
    check_the_keys_of_skein(&ui);
    let other = ui.json("prefix=other/&summary=true");
    assert_eq!(other["listing"]["rows"][0]["summary"]["kind"], "hidden");
    assert!(!other.to_string().contains("hunter2"));
    assert_eq!(ui.json(SECRET)["key"]["value"]["text"], "hunter2");
    ui.token.pop();
    ui.assert_refused(SECRET, 403, "lacks the token");

    let monitor = mesh.login("monitor");
    let monitor_ui = Ui::start(&monitor, &[]);
    let scoped = Ui::start(&viewer, &words("--user ann --password secret --keys app/"));
    for query in ["", "prefix=app", "from=other", "key=missing", SECRET] {
        monitor_ui.assert_refused(query, 403, "role monitor");
        scoped.assert_refused(query, 403, "that your roles may read");
    }
    check_listings(&scoped);
    check_values(&scoped);
    check_menus(&Ui::start(&viewer, &[]), &monitor_ui, &scoped);

    // Not even with the server's own certificate.
    let admin = mesh.nodes[0]
        .admin(&format!("/ui/api/keys?{SECRET}"))
        .unwrap();
    assert_eq!(admin.status, 404);
    assert!(admin.body.contains("skein ui --keys"), "{}", admin.body);
}

fn check_menus(viewer: &Ui, monitor: &Ui, scoped: &Ui) {
    let offered = |ui: &Ui| {
        let script = ui.fetch("assets/access.js").body;
        let pages = ["overview", "config", "keys", "store"];
        pages.map(|page| !script.contains(&format!("\"{page}\"")))
    };
    assert_eq!(offered(viewer), [true; 4]);
    assert_eq!(offered(monitor), [true, false, false, false]);
    assert_eq!(offered(scoped), [false, false, true, true]);
}

fn check_the_keys_of_skein(ui: &Ui) {
    let all = &ui.json("")["listing"];
    assert_eq!(all["count"], 154);
    assert_eq!(all["rows"].as_array().unwrap().len(), 2, "{all}");
    assert_ne!(ui.json("prefix=/skein/")["listing"]["count"], 0);
}

fn check_listings(ui: &Ui) {
    let labels = |view: &Value| -> Vec<Value> {
        let rows = view["listing"]["rows"].as_array().unwrap();
        rows.iter()
            .map(|row| row["name"]["label"].clone())
            .collect()
    };
    let app = ui.json("prefix=app/&value=true");
    assert_eq!(labels(&app), ["leased", "many/", "text", "\\xff"]);
    assert_eq!(app["listing"]["count"], 153);
    assert!(!app.to_string().contains("hunter2"));

    let rows = &ui.json("prefix=app/&summary=true")["listing"]["rows"];
    let summary = |row: usize| &rows[row]["summary"];
    assert_eq!(summary(0)["text"], "hunter2");
    assert_eq!(*summary(2), json!({ "kind": "large", "bytes": 90_000 }));
    assert_eq!(summary(3)["kind"], "binary");

    let first = ui.json("prefix=app/many/");
    let next = first["listing"]["next_base64"].as_str().unwrap();
    let second = ui.json(&format!("prefix=app/many/&from_base64={next}"));
    assert_eq!((labels(&first).len(), labels(&second).len()), (100, 50));
    assert!(second["listing"]["next_base64"].is_null());
    assert!(labels(&ui.json("prefix=app/&from=other")).is_empty());
    ui.assert_refused("prefix_base64=!", 400, "not base64");
    ui.assert_refused("prefx=app/", 400, "invalid parameter");
}

fn check_values(ui: &Ui) {
    let leased = ui.json("key=app/leased");
    assert_eq!(leased["key"]["ttl"]["granted"], 3600);
    assert!(!leased.to_string().contains("hunter2"));
    let large = &ui.json("key=app/text&value=true")["key"]["value"];
    assert_eq!(large["bytes"], 90_000);
    assert_eq!(large["text"], "€".repeat(65_536 / 3));
    let whole = ui.fetch("api/download?key=app/text");
    assert_eq!(whole.body, "€".repeat(30_000));
    assert_eq!(ui.fetch("api/download?key=other/password").status, 403);
    let binary = &ui.json("key_base64=YXBwL/8=&value=true")["key"]["value"];
    assert_eq!(binary["text"], format!("0000  {:47}  .A.\n", "00 41 ff"));
    ui.assert_refused("key=app/missing", 404, "no key");
}
