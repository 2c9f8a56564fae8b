//! The dashboard's files, which are part of the binary. Debug builds read them from the source tree, if it is there, so that
//! changes show without a new build.

use std::borrow::Cow;

use super::answer::Reply;

struct File {
    path: &'static str,
    kind: &'static str,
    text: &'static str,
}

macro_rules! files {
    ($($path:literal $name:literal $kind:literal;)*) => {
        const FILES: &[File] =
            &[$(File { path: $path, kind: $kind, text: include_str!(concat!("board/", $name)) }),*];

        fn as_it_is_now(path: &str) -> Option<String> {
            let name = match path {
                $($path => $name,)*
                _ => return None,
            };
            std::fs::read_to_string(format!("{}/admin/board/{name}", env!("CARGO_MANIFEST_DIR"))).ok()
        }
    };
}

files! {
    "" "index.html" "text/html; charset=utf-8";
    "/board/style.css" "style.css" "text/css; charset=utf-8";
    "/board/icon.svg" "icon.svg" "image/svg+xml";
    "/board/main.js" "main.js" "text/javascript; charset=utf-8";
    "/board/page.js" "page.js" "text/javascript; charset=utf-8";
    "/board/overview.js" "overview.js" "text/javascript; charset=utf-8";
    "/board/latency.js" "latency.js" "text/javascript; charset=utf-8";
    "/board/data.js" "data.js" "text/javascript; charset=utf-8";
    "/board/operate.js" "operate.js" "text/javascript; charset=utf-8";
    "/board/dialog.js" "dialog.js" "text/javascript; charset=utf-8";
    "/board/clients.js" "clients.js" "text/javascript; charset=utf-8";
    "/board/value.js" "value.js" "text/javascript; charset=utf-8";
    "/board/diff.js" "diff.js" "text/javascript; charset=utf-8";
    "/board/move.js" "move.js" "text/javascript; charset=utf-8";
    "/board/steps.js" "steps.js" "text/javascript; charset=utf-8";
}

/// `path` must not end with a `/`.
pub fn has(path: &str) -> bool {
    FILES.iter().any(|file| file.path == path)
}

/// `members` are the other members' admin doors: the page switches to one of them if this node fails.
pub fn show(path: &str, members: &[String]) -> Reply {
    let file = FILES.iter().find(|file| file.path == path).expect("`has` was asked");
    let now = if cfg!(debug_assertions) { as_it_is_now(path) } else { None };
    let body = now.unwrap_or_else(|| file.text.to_owned());
    // Only these files may run or be shown, and text cannot become elements. So names of znodes and keys cannot inject scripts.
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self' {}; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
        members.join(" ")
    );
    Reply { code: 200, kind: file.kind, body, policy: Cow::Owned(policy) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_are_small_and_name_each_other() {
        let all: usize = FILES.iter().map(|file| file.text.len()).sum();
        assert!(all < 400 << 10, "{all} bytes");
        for file in FILES {
            let named = file.text.split('"').filter(|text| text.starts_with("/board/"));
            named.for_each(|path| assert!(has(path), "{}: {path}", file.path));
            assert!(!file.text.contains("style=") && !file.text.contains("innerHTML"), "{}", file.path);
        }
    }
}
