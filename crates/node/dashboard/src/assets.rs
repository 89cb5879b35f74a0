//! The dashboard's files, embedded in the binary.

use mesh_report::view::ViewName;

/// The page and view of the store's keys. Only `skein ui` has this view; no node does.
pub const KEYS: &str = "keys";
/// The page and view of the store's size, watchers and locks. Only `skein ui` has this view too.
pub const STORE: &str = "store";
pub(crate) const HTML: &str = "text/html; charset=utf-8";
/// The page for a browser without access. `REASON` stands for the reason.
pub(crate) const DENIED: &str = include_str!("../assets/denied.html");
const INDEX: &str = include_str!("../assets/index.html");

/// The paths, which start with `assets/`, and their content. `build.rs` lists them.
const FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// One embedded file.
pub(crate) struct Asset {
    pub(crate) content_type: &'static str,
    pub(crate) text: &'static str,
}

/// Returns the file for a path below `/ui/`. Each view has a page, and all pages are one document.
pub(crate) fn find(path: &str) -> Option<Asset> {
    if !path.starts_with("assets/") {
        let is_page = ["", KEYS, STORE].contains(&path) || path.parse::<ViewName>().is_ok();
        return is_page.then_some(Asset {
            content_type: HTML,
            text: INDEX,
        });
    }
    let &(_, text) = FILES.iter().find(|(name, _)| *name == path)?;
    let content_type = match path.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "image/svg+xml",
    };
    Some(Asset { content_type, text })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn every_script_style_sheet_and_image_is_embedded() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("assets");
        let mut directories = vec![root.clone()];
        let mut found = 0;
        while let Some(directory) = directories.pop() {
            for entry in std::fs::read_dir(directory).unwrap() {
                let path = entry.unwrap().path();
                match path.extension().and_then(|extension| extension.to_str()) {
                    None => directories.push(path),
                    Some("html" | "ts") => {}
                    Some(_) => {
                        let name = path.strip_prefix(&root).unwrap().display();
                        assert!(find(&format!("assets/{name}")).is_some(), "{name}");
                        found += 1;
                    }
                }
            }
        }
        assert_eq!(found, FILES.len());
    }

    #[test]
    fn no_file_names_another_origin_or_parses_markup() {
        for (name, text) in FILES {
            assert!(!text.contains("innerHTML"), "{name}");
            let without_examples = text
                .replace("http://www.w3.org/2000/svg", "")
                .replace("http://shop.example.com", "");
            assert!(!without_examples.contains("://"), "{name}");
        }
    }
}
