//! The JSON in which a node sends an explanation to a command.
//!
//! The command of Skein 0.6 reads nine fields only under other names, so a node sends each of them
//! twice. Remove this module when 0.6 can no longer be part of a mesh.

use serde_json::Value;

use super::Explanation;

impl Explanation {
    /// The explanation as a node sends it.
    pub fn to_wire(&self) -> Value {
        let mut json = serde_json::to_value(self).expect("an explanation is plain data");
        repeat(&mut json, "omitted_routes", "untold");
        if let Some(retry) = json.pointer_mut("/chosen/retry") {
            repeat(retry, "source", "given_by");
        }
        for target in items(&mut json, "/chosen/targets") {
            repeat(target, "total_weight", "of");
            repeat(target, "panic_mode", "panics");
            for endpoint in items(target, "/endpoints") {
                repeat(endpoint, "outside_subset", "left_out");
                let health = &mut endpoint["health"];
                repeat(health, "slow_start_percent", "starting");
                repeat(health, "connect_backoff", "passed_by");
                repeat(&mut health["ejected"], "reason", "why");
                repeat(&mut health["ejected"], "remaining", "left");
            }
        }
        json
    }
}

fn items<'a>(json: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> {
    let list = json.pointer_mut(pointer).and_then(Value::as_array_mut);
    list.into_iter().flatten()
}

fn repeat(object: &mut Value, name: &str, name_in_0_6: &str) {
    if let Some(value) = object.get(name).cloned() {
        object[name_in_0_6] = value;
    }
}
