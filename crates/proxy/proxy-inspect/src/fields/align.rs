//! Pairs the items of two versions of a list, so that an insertion does not change the later ones.

use std::collections::{BTreeMap, VecDeque};

use serde_json::Value;

/// What an item has in common with its other version, from the surest sign to the weakest.
const IDENTITIES: [fn(&Value) -> Option<String>; 6] = [
    |item| Some(item.to_string()),
    |item| item.get("name").map(Value::to_string),
    |item| item.get("match").map(Value::to_string),
    |item| {
        let rest = item
            .as_object()?
            .iter()
            .filter(|(name, _)| *name != "match");
        serde_json::to_string(&Vec::from_iter(rest)).ok()
    },
    // Filters of one type have the same field.
    |item| {
        let fields = item.as_object().filter(|it| !it.contains_key("match"))?;
        serde_json::to_string(&Vec::from_iter(fields.keys())).ok()
    },
    |item| item.get("match").is_none().then(String::new),
];

/// The position of each item in `old` and in `new`: first those of `new`, then the removed ones.
pub(super) fn pairs(old: &[Value], new: &[Value]) -> Vec<[Option<usize>; 2]> {
    let mut origins: Vec<Option<usize>> = vec![None; new.len()];
    let mut unpaired = BTreeMap::from_iter(old.iter().enumerate());
    for identity in IDENTITIES {
        let mut positions = BTreeMap::<String, VecDeque<usize>>::new();
        for (index, item) in &unpaired {
            if let Some(key) = identity(item) {
                positions.entry(key).or_default().push_back(*index);
            }
        }
        for (origin, item) in origins.iter_mut().zip(new) {
            if origin.is_none()
                && let Some(key) = identity(item)
                && let Some(index) = positions.get_mut(&key).and_then(VecDeque::pop_front)
            {
                *origin = Some(index);
                unpaired.remove(&index);
            }
        }
    }
    let current = origins.into_iter().enumerate();
    let current = current.map(|(index, origin)| [origin, Some(index)]);
    let removed = unpaired.into_keys().map(|index| [Some(index), None]);
    current.chain(removed).collect()
}
