//! The dashboard's static files, embedded in the binary. Debug builds read them from the source
//! tree if it exists, so that edits need no rebuild.

use std::borrow::Cow;

use super::http::Reply;

struct File {
    name: &'static str,
    text: &'static str,
}

macro_rules! files {
    ($($name:literal)*) => {
        &[$(File { name: $name, text: include_str!(concat!("dashboard/", $name)) }),*]
    };
}

const FILES: &[File] = files! {
    "index.html" "style.css" "icon.svg" "main.js" "page.js" "overview.js" "latency.js" "data.js" "operate.js" "dialog.js"
    "clients.js" "value.js" "diff.js" "move.js" "steps.js"
};

/// Returns the file that is served at `path`. `index.html` is served only for the empty path, which
/// stands for `/`.
fn find(path: &str) -> Option<&'static File> {
    FILES.iter().find(|file| match file.name {
        "index.html" => path.is_empty(),
        name => path.strip_prefix("/dashboard/") == Some(name),
    })
}

/// Whether the dashboard has a file at `path`. The caller must strip any trailing `/`.
pub fn has_file(path: &str) -> bool {
    find(path).is_some()
}

/// Serves a dashboard file. The page may fail over to `member_urls`, the admin URLs of the other
/// members.
pub fn serve_file(path: &str, member_urls: &[String]) -> Reply {
    let file = find(path).expect("the route has checked `has_file`");
    let content_type = match file.name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    // Only a debug build may contain this path, or the release's bytes would depend on the build
    // folder.
    let source_text = if cfg!(debug_assertions) {
        std::fs::read_to_string(format!(
            "{}/admin/dashboard/{}",
            env!("CARGO_MANIFEST_DIR"),
            file.name
        ))
        .ok()
    } else {
        None
    };
    let body = source_text.unwrap_or_else(|| file.text.to_owned());
    // The policy allows only the dashboard's own files and forbids converting strings to HTML, so
    // znode and key names cannot inject scripts.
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
            references.for_each(|path| assert!(has_file(path), "{}: {path}", file.name));
            assert!(
                !file.text.contains("style=") && !file.text.contains("innerHTML"),
                "{}",
                file.name
            );
        }
    }
}
