//! The dashboard's static files, embedded in the binary. Debug builds read them from the source tree if it exists, so that edits
//! need no rebuild.

use std::borrow::Cow;

use super::http::Reply;

struct File {
    path: &'static str,
    content_type: &'static str,
    text: &'static str,
}

macro_rules! files {
    ($($path:literal $name:literal $kind:literal;)*) => {
        const FILES: &[File] =
            &[$(File { path: $path, content_type: $kind, text: include_str!(concat!("dashboard/", $name)) }),*];

        fn read_from_source_tree(path: &str) -> Option<String> {
            let name = match path {
                $($path => $name,)*
                _ => return None,
            };
            std::fs::read_to_string(format!("{}/admin/dashboard/{name}", env!("CARGO_MANIFEST_DIR"))).ok()
        }
    };
}

files! {
    "" "index.html" "text/html; charset=utf-8";
    "/dashboard/style.css" "style.css" "text/css; charset=utf-8";
    "/dashboard/icon.svg" "icon.svg" "image/svg+xml";
    "/dashboard/main.js" "main.js" "text/javascript; charset=utf-8";
    "/dashboard/page.js" "page.js" "text/javascript; charset=utf-8";
    "/dashboard/overview.js" "overview.js" "text/javascript; charset=utf-8";
    "/dashboard/latency.js" "latency.js" "text/javascript; charset=utf-8";
    "/dashboard/data.js" "data.js" "text/javascript; charset=utf-8";
    "/dashboard/operate.js" "operate.js" "text/javascript; charset=utf-8";
    "/dashboard/dialog.js" "dialog.js" "text/javascript; charset=utf-8";
    "/dashboard/clients.js" "clients.js" "text/javascript; charset=utf-8";
    "/dashboard/value.js" "value.js" "text/javascript; charset=utf-8";
    "/dashboard/diff.js" "diff.js" "text/javascript; charset=utf-8";
    "/dashboard/move.js" "move.js" "text/javascript; charset=utf-8";
    "/dashboard/steps.js" "steps.js" "text/javascript; charset=utf-8";
}

/// Whether the dashboard has a file at `path`. The caller must strip any trailing `/`.
pub fn has_file(path: &str) -> bool {
    FILES.iter().any(|file| file.path == path)
}

/// Serves a dashboard file. `members` lists the admin URLs of the other members, to which the page may fail over.
pub fn serve_file(path: &str, members: &[String]) -> Reply {
    let file = FILES.iter().find(|file| file.path == path).expect("the route has checked `has_file`");
    let source_text = if cfg!(debug_assertions) { read_from_source_tree(path) } else { None };
    let body = source_text.unwrap_or_else(|| file.text.to_owned());
    // The policy allows only the dashboard's own files and forbids converting strings to HTML, so znode and key names cannot
    // inject scripts.
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self' {}; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
        members.join(" ")
    );
    Reply { code: 200, content_type: file.content_type, body, csp: Cow::Owned(policy) }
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
            references.for_each(|path| assert!(has_file(path), "{}: {path}", file.path));
            assert!(!file.text.contains("style=") && !file.text.contains("innerHTML"), "{}", file.path);
        }
    }
}
