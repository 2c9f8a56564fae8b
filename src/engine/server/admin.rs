//! The admin port: HTTP/1.1 for probes, Prometheus and operators. The port has its own thread, so
//! that its slow readers do not delay clients.

mod access;
mod admission;
mod cluster;
mod connections;
mod csrf;
mod dashboard;
mod download;
mod extensions;
mod findings;
mod gauges;
mod heatmap;
mod http;
pub mod json;
mod latencies;
mod log_stream;
mod lost;
mod member_status;
mod members;
mod node_client;
mod notify;
mod overview;
mod pages;
mod peer_client;
mod peer_requests;
mod response_cache;
mod routes;
mod server;
mod status;
mod terminate;
pub mod token;
mod top;
mod traces;
mod transport;
mod weights;

use std::io;
use std::net::TcpListener;
use std::rc::Rc;
use std::time::Duration;

pub(crate) use access::Access;
use admission::Admission;
pub(crate) use cluster::Cluster;
pub(crate) use connections::Edges;
pub use dashboard::{DashboardFile, DashboardPage};
pub(crate) use download::Downloads;
pub use extensions::{Action, Endpoint, Extensions, MetricsSource, ParseFn, ReportFn};
pub use findings::EXPIRY_WARNING_MS;
pub use http::{BadRequest, Reply};
pub(crate) use latencies::{LatencySource, LatencyTrackers};
pub(crate) use node_client::NodeClient;
pub(crate) use notify::Lifecycle;
pub(crate) use overview::Reporter;
pub(crate) use pages::Pages;
pub(crate) use peer_client::PeerClient;
pub(crate) use peer_requests::Mailbox;
pub use routes::endpoints;
pub(crate) use server::Backend;
use server::Server;
use tokio::task::{LocalSet, spawn_local};
use tokio::{net, runtime, time};

use quorate_runtime::descriptors::{self, Purpose};

/// How often the node logs the number of rejection messages that the rate limit has suppressed.
const SUPPRESSED_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the admin thread, which runs until the process exits. Without a listener, the thread runs
/// only background tasks such as the readiness notification.
pub(crate) fn start(
    listener: Option<TcpListener>,
    backend: Backend,
    mailbox: Mailbox,
    lifecycle: Option<Lifecycle>,
) -> io::Result<()> {
    listener.iter().try_for_each(|listener| listener.set_nonblocking(true))?;
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = {
        let _context = runtime.enter();
        listener.map(net::TcpListener::from_std).transpose()?
    };

    let serve = async move || {
        let server = Rc::new(Server::new(backend));
        if let Some(lifecycle) = lifecycle {
            lifecycle.spawn_tasks(&server);
        }
        spawn_local(server.clone().run_background(mailbox));

        match listener {
            Some(listener) => accept(listener, server).await,
            None => std::future::pending().await,
        }
    };
    quorate_runtime::threads::spawn("admin", move || LocalSet::new().block_on(&runtime, serve()))
        .map(drop)
}

async fn accept(listener: net::TcpListener, server: Rc<Server>) {
    let log_server = server.clone();
    spawn_local(async move {
        loop {
            time::sleep(SUPPRESSED_LOG_INTERVAL).await;
            log_server.backend.access.log_suppressed();
        }
    });

    let admission = Rc::new(Admission::default());
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            time::sleep(Duration::from_millis(100)).await; // For example, too many files are open.
            continue;
        };
        if !descriptors::is_allowed(&stream, Purpose::Cluster) {
            continue;
        }

        let server = server.clone();
        let admission = admission.clone();
        spawn_local(async move { transport::serve(server, admission.admit(), stream, from).await });
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{SocketAddr, TcpStream};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use quorate_api::Servers;
    use quorate_base::channel::channel;
    use quorate_base::{ConnId, Incarnation, Index, Member, Membership, NodeId, Role};
    use quorate_observe::MetricsWriter;
    use quorate_pipeline::message::{AdminRequest, AdminResponse, Status};
    use quorate_pipeline::peer::AdminQuery;

    use super::*;
    use crate::config::RawConfig;
    use crate::{Registry, start};
    use quorate_runtime::LoopWaker;

    fn send_raw(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn http_requests_reach_the_node_and_get_responses() {
        let (request_tx, mut request_rx) = channel(4);
        let (mut response_tx, response_rx) = channel(4);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let source: MetricsSource =
            Box::new(|text: &mut MetricsWriter| text.gauge("test", "A test.", &[], 17));
        let downloads = Downloads::default();
        let node_client = NodeClient::new(request_tx, response_rx, LoopWaker::new().unwrap());
        let config = RawConfig::new(&Registry::default()).check(crate::detect_topology()).unwrap();
        let doors = Arc::new(
            Servers::open(
                &config.protocols,
                &config.listen,
                &start::host(vec![quorate_runtime::LoopWaker::new().unwrap()]),
            )
            .unwrap(),
        );
        let (mailbox, mut peers) = Mailbox::open(LoopWaker::new().unwrap());
        let data_dir = tempfile::tempdir().unwrap();
        let token = token::Token::create(data_dir.path(), Some(address));
        let request_tail = format!(
            "HTTP/1.1\r\nAuthorization: Bearer {}\r\nConnection: close\r\n\r\n",
            token.secret
        );
        let trackers = LatencyTrackers::default();
        let backend = Backend {
            admission: quorate_api::door::NodeAdmission::new(1).into(),
            access: Access::new(&config, token, false),
            tls: None,
            cluster: Cluster { node: node_client, peers: PeerClient::default() },
            reporter: Reporter::new(
                Some(address),
                None,
                Default::default(),
                trackers,
                doors.clone(),
            ),
            pages: Pages::new(doors, Vec::new()),
            edges: Edges::default(),
            downloads: downloads.clone(),
            realms: config.protocols.realms(),
            metrics_sources: vec![source],
            extensions: Extensions::default(),
        };
        start(Some(listener), backend, mailbox, None).unwrap();

        assert!(
            send_raw(address, &format!("GET /healthz {request_tail}")).ends_with("\r\n\r\nok\n")
        );
        // A probe must not hang while the node is unresponsive.
        assert!(
            send_raw(address, &format!("GET /readyz {request_tail}")).starts_with("HTTP/1.1 503 ")
        );

        let member = Member::new(NodeId(3), Incarnation(7), Role::Voter, "127.0.0.1:7400");
        let stop_requested = Arc::new(AtomicBool::new(false));
        let should_stop = stop_requested.clone();
        let node = std::thread::spawn(move || {
            while !should_stop.load(Ordering::Relaxed) {
                let Some((request_id, request)) = request_rx.try_recv() else {
                    std::thread::sleep(Duration::from_millis(1));
                    continue;
                };
                let config = Membership::new(vec![member.clone()]);
                let status = Status {
                    leader: Some(NodeId(2)),
                    commit: Index(5),
                    config,
                    ..Status::default()
                };
                let reply = match request {
                    AdminRequest::Status => AdminResponse::Status(Box::new(status)),
                    _ => AdminResponse::Rejected("not the leader".into()),
                };
                // The first request has timed out, so its response is dropped.
                response_tx.send((request_id, reply));
            }
        });

        let pipelined_requests = format!("GET /status HTTP/1.1\r\n\r\nGET /metrics {request_tail}");
        let responses = send_raw(address, &pipelined_requests);
        assert!(
            responses.contains("\"leader\":2") && responses.contains("\"commit\":5"),
            "{responses}"
        );
        assert!(
            responses.contains("quorate_commit_index 5") && responses.contains("quorate_test 17"),
            "{responses}"
        );

        let rejection = send_raw(address, &format!("POST /transfer?to=3 {request_tail}"));
        assert!(
            rejection.starts_with("HTTP/1.1 409 ") && rejection.contains("not the leader"),
            "{rejection}"
        );

        let active_downloads = vec![downloads; download::CONCURRENT_MAX];
        let response = send_raw(address, &format!("GET /snapshot {request_tail}"));
        assert!(
            response.starts_with("HTTP/1.1 503 ") && response.contains("downloads are running"),
            "{response}"
        );
        drop(active_downloads);

        // These members do not authenticate each other, so a request on the peer port may come from
        // any local process.
        let mut peer_request = |page: &str| {
            let query = AdminQuery { signer: None, remote_ip: None, page: page.into() };
            peers.requests.send((ConnId { slot: 1, generation: 1 }, query));
            let (_, response) = testkit::wait_for("a response", || peers.responses.try_recv());
            String::from_utf8(response).unwrap()
        };
        std::thread::sleep(Duration::from_millis(50)); // Wait until the cached status expires.
        assert!(peer_request("node").contains("\"commit\":5"));
        assert!(peer_request("order POST /transfer?to=3").contains("do not authenticate"));

        stop_requested.store(true, Ordering::Relaxed);
        node.join().unwrap();

        assert!(send_raw(address, "nonsense\r\n\r\n").starts_with("HTTP/1.1 400 "));
        let post_with_header = |header: &str| {
            send_raw(address, &format!("POST /snapshot HTTP/1.1\r\n{header}\r\n\r\n"))
        };
        assert!(post_with_header("Content-Length: 9999").starts_with("HTTP/1.1 413 "));
        assert!(post_with_header("Transfer-Encoding: chunked").starts_with("HTTP/1.1 400 "));
        assert!(
            send_raw(address, &format!("{:a<8192}", "GET /healthz HTTP/1.1\r\nA: "))
                .starts_with("HTTP/1.1 431 ")
        );

        let requests_with_body = format!(
            "GET /healthz HTTP/1.1\r\nContent-Length: 3\r\n\r\nabcGET /healthz {request_tail}"
        );
        assert_eq!(send_raw(address, &requests_with_body).matches("HTTP/1.1 200 ").count(), 2);
    }
}
