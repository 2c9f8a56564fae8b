//! Protects against cross-site requests, which a browser sends with its user's certificate or from inside the network. Other
//! clients send none of these headers and are not affected.

use std::net::{IpAddr, SocketAddr};

use quorate_base::Right;

use super::answer::Request;

/// Returns why a request is refused: because another site's page or a health check has made it, or because this door's own
/// pages may not change anything (`writes`).
pub fn refuse(
    request: &Request,
    right: Right,
    from: SocketAddr,
    in_tls: bool,
    writes: bool,
) -> Option<String> {
    if request.is_check {
        return Some("a health check may request only /healthz and /readyz".into());
    }
    let host = request.host.as_deref().unwrap_or_default();
    // DNS rebinding: a foreign name that resolves to this machine makes a foreign page same-origin for the browser. With TLS the
    // certificate lacks that name.
    if !in_tls && from.ip().to_canonical().is_loopback() && !is_this_machine(host) {
        return Some(format!(
            "this loopback port does not accept the host name {host}; use 127.0.0.1 or localhost"
        ));
    }
    if request.method == "GET" && right != Right::Operate {
        return None; // The browser shows the response only to this door's own pages.
    }
    let ours = request.origin.as_deref().is_none_or(|origin| {
        origin.split_once("://").is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(host))
    });
    let led = request.site.as_deref().is_some_and(|site| !["same-origin", "none"].contains(&site));
    let is_browser = request.origin.is_some() || request.site.is_some();
    if !ours || led {
        Some("this request came from a page of another site; nothing was done".into())
    } else if !is_browser || request.method == "GET" {
        None
    } else if !request.is_scripted {
        Some("this request came from a form instead of the dashboard; nothing was done".into())
    } else if !writes {
        Some("the dashboard of this node is read-only; start the node with --admin-write".into())
    } else {
        None
    }
}

/// True for an IP address, and for the one name that always means this machine. Without a host the client is no browser.
fn is_this_machine(host: &str) -> bool {
    let bare = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    host.is_empty() || bare.parse::<IpAddr>().is_ok() || bare.eq_ignore_ascii_case("localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_site_requests_are_refused() {
        let said = |method: &str, host: &str, origin: &str, site: &str, right: Right, from: &str| {
            let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
            let (host, origin, site) = (some(host), some(origin), some(site));
            let request = Request {
                method: method.into(),
                host,
                origin,
                site,
                is_scripted: true,
                ..Request::default()
            };
            refuse(&request, right, SocketAddr::new(from.parse().unwrap(), 9), false, true).is_none()
        };
        let (here, there) = ("127.0.0.1", "10.0.0.7");
        use Right::{Operate, See};
        for (method, host, origin, site, right, from, may) in [
            ("POST", "127.0.0.1:7470", "", "", Operate, here, true),
            ("POST", "", "", "", Operate, here, true),
            ("POST", "localhost:7470", "http://localhost:7470", "same-origin", Operate, here, true),
            ("POST", "localhost:7470", "http://localhost:3000", "", Operate, here, false),
            ("POST", "localhost:7470", "null", "", Operate, here, false),
            ("POST", "localhost:7470", "", "same-site", Operate, here, false),
            ("DELETE", "node-1:7470", "http://node-1:7470", "", Operate, there, true),
            ("POST", "node-1:7470", "http://evil.example", "", Operate, there, false),
            // A link may lead here, but does nothing.
            ("GET", "localhost:7470", "", "cross-site", See, here, true),
            ("GET", "localhost:7470", "", "cross-site", Operate, here, false),
            // DNS rebinding.
            ("GET", "evil.example:7470", "", "", See, here, false),
            ("GET", "[::1]:7470", "", "", See, "::1", true),
            ("GET", "node-1:7470", "", "", See, there, true),
        ] {
            assert_eq!(
                said(method, host, origin, site, right, from),
                may,
                "{method} {host} {origin} {site} {right}"
            );
        }
    }
    #[test]
    fn changes_from_a_browser_need_permission_and_the_dashboard_script() {
        let here = SocketAddr::from(([127, 0, 0, 1], 9));
        let said = |is_browser: bool, is_scripted: bool, writes: bool| {
            let origin = is_browser.then(|| "http://localhost:7470".to_owned());
            let (method, host) = ("POST".to_owned(), Some("localhost:7470".to_owned()));
            let request = Request { method, host, origin, is_scripted, ..Request::default() };
            refuse(&request, Right::Operate, here, false, writes)
        };
        assert_eq!(said(true, true, true), None);
        assert!(said(true, false, true).unwrap().contains("a form"));
        assert!(said(true, true, false).unwrap().contains("--admin-write"));
        assert_eq!(said(false, false, false), None, "commands are no pages");
    }
}
