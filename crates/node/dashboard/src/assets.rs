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

macro_rules! embed {
    ($($path:literal,)*) => {
        &[$(($path, include_str!(concat!("../assets/", $path)))),*]
    };
}

/// The paths below `assets/`, and their content.
const FILES: &[(&str, &str)] = embed![
    "chart.js",
    "controls.js",
    "css/graph.css",
    "css/pages.css",
    "css/shell.css",
    "css/theme.css",
    "css/widgets.css",
    "dom.js",
    "format.js",
    "icon.svg",
    "icons.js",
    "main.js",
    "page.js",
    "pages.js",
    "pages/certificates.js",
    "pages/config.js",
    "pages/doctor.js",
    "pages/endpoints.js",
    "pages/errors.js",
    "pages/events.js",
    "pages/explain.js",
    "pages/graph-details.js",
    "pages/graph-drawing.js",
    "pages/graph-keys.js",
    "pages/graph.js",
    "pages/history.js",
    "pages/impact.js",
    "pages/keys-change.js",
    "pages/keys-editor.js",
    "pages/keys-history.js",
    "pages/keys.js",
    "pages/overview.js",
    "pages/rollout-card.js",
    "pages/rollouts.js",
    "pages/services-drawing.js",
    "pages/services-keys.js",
    "pages/services-settings.js",
    "pages/services.js",
    "pages/source.js",
    "pages/store.js",
    "pages/top.js",
    "pages/xds.js",
    "poller.js",
    "router.js",
    "shell.js",
    "theme.js",
    "widgets.js",
];

/// One embedded file.
pub(crate) struct Asset {
    pub(crate) content_type: &'static str,
    pub(crate) text: &'static str,
}

/// Returns the file for a path below `/ui/`. Each view has a page, and all pages are one document.
pub(crate) fn find(path: &str) -> Option<Asset> {
    let Some(path) = path.strip_prefix("assets/") else {
        let is_page = ["", KEYS, STORE].contains(&path) || path.parse::<ViewName>().is_ok();
        return is_page.then_some(Asset {
            content_type: HTML,
            text: INDEX,
        });
    };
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
