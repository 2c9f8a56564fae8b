//! Protects against cross-site request forgery. In this attack, a page of another site makes a
//! browser send a request, which then carries the user's certificate or comes from inside the
//! network. Only browsers send the headers `Origin` and `Sec-Fetch-Site`.

use std::net::{IpAddr, SocketAddr};

use quorate_base::Permission;

use super::http::Request;

/// Returns the reason to reject a request, if any. Rejects requests from other sites and from
/// health checks. Also rejects changes from the dashboard unless `can_write` is set.
pub fn rejection_reason(
    request: &Request,
    permission: Permission,
    from: SocketAddr,
    is_tls: bool,
    can_write: bool,
) -> Option<String> {
    if request.is_health_check {
        return Some("a health check may request only /healthz and /readyz".into());
    }

    let host = request.host.as_deref().unwrap_or_default();
    // Prevent DNS rebinding, in which an attacker's domain resolves to this machine and so becomes
    // same-origin. With TLS, the certificate check prevents this attack.
    if !is_tls && from.ip().to_canonical().is_loopback() && !is_ip_or_localhost(host) {
        return Some(format!(
            "this loopback port does not accept the host name {host}; use 127.0.0.1 or localhost"
        ));
    }

    if request.method == "GET" && permission != Permission::Operate {
        return None; // The same-origin policy hides the response from other sites.
    }

    let is_browser = request.origin.is_some() || request.fetch_site.is_some();
    if is_from_other_site(request, host) {
        Some("this request came from a page of another site; nothing was done".into())
    } else if !is_browser || request.method == "GET" {
        None
    } else if !request.is_from_dashboard {
        Some("this request came from a form instead of the dashboard; nothing was done".into())
    } else if !can_write {
        Some("the dashboard of this node is read-only; start the node with --admin-write".into())
    } else {
        None
    }
}

fn is_from_other_site(request: &Request, host: &str) -> bool {
    let is_same_origin = request.origin.as_deref().is_none_or(|origin| {
        origin.split_once("://").is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(host))
    });
    let is_cross_site =
        request.fetch_site.as_deref().is_some_and(|site| !["same-origin", "none"].contains(&site));
    !is_same_origin || is_cross_site
}

/// Whether `host` is an IP address or `localhost`. An empty host is accepted too, because browsers
/// always send a host.
fn is_ip_or_localhost(host: &str) -> bool {
    let hostname = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    host.is_empty()
        || hostname.parse::<IpAddr>().is_ok()
        || hostname.eq_ignore_ascii_case("localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_site_requests_are_rejected() {
        let is_accepted = |method: &str,
                           host: &str,
                           origin: &str,
                           site: &str,
                           permission: Permission,
                           from: &str| {
            let [host, origin, fetch_site] =
                [host, origin, site].map(|text| (!text.is_empty()).then(|| text.into()));
            let request = Request {
                host,
                origin,
                fetch_site,
                is_from_dashboard: true,
                ..Request::new(method, "")
            };
            rejection_reason(
                &request,
                permission,
                SocketAddr::new(from.parse().unwrap(), 9),
                false,
                true,
            )
            .is_none()
        };
        let loopback = "127.0.0.1";
        let remote = "10.0.0.7";
        use Permission::{Operate, View};
        for (method, host, origin, site, permission, from, is_allowed) in [
            ("POST", "127.0.0.1:7470", "", "", Operate, loopback, true),
            ("POST", "", "", "", Operate, loopback, true),
            (
                "POST",
                "localhost:7470",
                "http://localhost:7470",
                "same-origin",
                Operate,
                loopback,
                true,
            ),
            ("POST", "localhost:7470", "http://localhost:3000", "", Operate, loopback, false),
            ("POST", "localhost:7470", "null", "", Operate, loopback, false),
            ("POST", "localhost:7470", "", "same-site", Operate, loopback, false),
            ("DELETE", "node-1:7470", "http://node-1:7470", "", Operate, remote, true),
            ("POST", "node-1:7470", "http://evil.example", "", Operate, remote, false),
            // A cross-site link may open a page, but must not operate the cluster.
            ("GET", "localhost:7470", "", "cross-site", View, loopback, true),
            ("GET", "localhost:7470", "", "cross-site", Operate, loopback, false),
            // DNS rebinding.
            ("GET", "evil.example:7470", "", "", View, loopback, false),
            ("GET", "[::1]:7470", "", "", View, "::1", true),
            ("GET", "node-1:7470", "", "", View, remote, true),
        ] {
            let actual = is_accepted(method, host, origin, site, permission, from);
            assert_eq!(actual, is_allowed, "{method} {host} {origin} {site} {permission}");
        }
    }

    #[test]
    fn changes_from_a_browser_need_permission_and_the_dashboard_script() {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 9));
        let check = |is_browser: bool, is_from_dashboard: bool, can_write: bool| {
            let origin = is_browser.then(|| "http://localhost:7470".to_owned());
            let method = "POST".to_owned();
            let host = Some("localhost:7470".to_owned());
            let request = Request { method, host, origin, is_from_dashboard, ..Request::default() };
            rejection_reason(&request, Permission::Operate, loopback, false, can_write)
        };
        assert_eq!(check(true, true, true), None);
        assert!(check(true, false, true).unwrap().contains("a form"));
        assert!(check(true, true, false).unwrap().contains("--admin-write"));
        assert_eq!(check(false, false, false), None, "the setting applies only to browsers");
    }
}
