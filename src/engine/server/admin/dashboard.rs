//! The dashboard's static files, embedded in the binary. Debug builds read them from the source
//! tree if it exists, so that edits need no rebuild.

use std::borrow::Cow;

use super::http::Reply;

/// A file that is served below `/dashboard/`. The macro `dashboard_files!` creates these.
pub struct DashboardFile {
    pub name: &'static str,
    pub text: &'static str,
    /// The file's path in the source tree. Only a debug build may contain it, or the release's
    /// bytes would depend on the build folder.
    pub source_path: Option<&'static str>,
}

/// Embeds files of the dashboard from a folder of the calling crate. Use it in a constant.
#[macro_export]
macro_rules! dashboard_files {
    ($dir:literal: $($name:literal)*) => {
        &[$($crate::admin::DashboardFile {
            name: $name,
            text: include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/", $dir, "/", $name)),
            source_path: if cfg!(debug_assertions) {
                Some(concat!(env!("CARGO_MANIFEST_DIR"), "/", $dir, "/", $name))
            } else {
                None
            },
        }),*]
    };
}

/// A page that a plug-in adds to the dashboard. Each update of the cluster's status redraws it.
pub struct DashboardPage {
    /// The page's name in the URL. The file `NAME.js` exports the function `NAME`, which shows it.
    pub name: &'static str,
    pub title: &'static str,
    pub files: &'static [DashboardFile],
}

const FILES: &[DashboardFile] = dashboard_files! {
    "admin/dashboard":
    "index.html" "style.css" "icon.svg" "main.js" "page.js" "overview.js" "latency.js" "data.js"
    "operate.js" "dialog.js" "clients.js" "top.js" "value.js" "diff.js"
};

/// The path of the generated module that lists the plug-ins' pages.
const PLUGINS_PATH: &str = "/dashboard/plugins.js";

/// Returns the file that is served at `path`. `index.html` is served only for the empty path, which
/// stands for `/`.
fn find(path: &str, pages: &[DashboardPage]) -> Option<&'static DashboardFile> {
    let mut files = FILES.iter().chain(pages.iter().flat_map(|page| page.files));
    files.find(|file| match file.name {
        "index.html" => path.is_empty(),
        name => path.strip_prefix("/dashboard/") == Some(name),
    })
}

/// Whether the dashboard has a file at `path`. The caller must strip any trailing `/`.
pub fn has_file(path: &str, pages: &[DashboardPage]) -> bool {
    path == PLUGINS_PATH || find(path, pages).is_some()
}

fn plugins_module(pages: &[DashboardPage]) -> String {
    let mut imports = String::new();
    let mut entries = String::new();
    for DashboardPage { name, title, .. } in pages {
        imports += &format!("import {{ {name} }} from \"/dashboard/{name}.js\";\n");
        entries += &format!("[{name:?}, {title:?}, {name}, true],");
    }
    format!("{imports}export const PLUGIN_PAGES = [{entries}];\n")
}

impl DashboardFile {
    fn read(&self) -> String {
        let source_text = self.source_path.and_then(|path| std::fs::read_to_string(path).ok());
        source_text.unwrap_or_else(|| self.text.to_owned())
    }
}

/// Serves a file for which `has_file` holds. The page may fail over to `member_urls`, the admin
/// URLs of the other members.
pub fn serve_file(path: &str, pages: &[DashboardPage], member_urls: &[String]) -> Reply {
    let file = find(path, pages);
    let body = file.map_or_else(|| plugins_module(pages), DashboardFile::read);
    let content_type = match file.and_then(|file| file.name.rsplit('.').next()) {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };

    // The policy allows only the dashboard's own files and forbids converting strings to HTML, so
    // the names of keys cannot inject scripts.
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src \
         'self' {}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
        member_urls.join(" ")
    );
    Reply { code: 200, content_type, body, csp: Cow::Owned(policy) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_are_small_and_their_references_resolve() {
        let total_bytes: usize = FILES.iter().map(|file| file.text.len()).sum();
        assert!(total_bytes < 400 << 10, "{total_bytes} bytes");
        for file in FILES {
            let references = file.text.split('"').filter(|text| text.starts_with("/dashboard/"));
            references.for_each(|path| assert!(has_file(path, &[]), "{}: {path}", file.name));
            assert!(
                !file.text.contains("style=") && !file.text.contains("innerHTML"),
                "{}",
                file.name
            );
        }
    }
}
