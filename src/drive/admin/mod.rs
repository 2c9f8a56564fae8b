//! The admin door: HTTP/1.1 for probes, Prometheus and operators. It has its own thread, so that a slow reader there does not
//! delay clients.

mod admission;
mod answer;
mod board;
mod browsers;
mod cached_answer;
mod callers;
mod calls;
mod download;
mod endings;
mod findings;
mod hour;
mod latencies;
mod members;
mod moves;
mod notify;
mod orders;
mod others;
mod overview;
mod pages;
mod peer_requests;
mod questions;
mod server;
mod stream;
pub mod token;
mod traces;

use std::cell::RefCell;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use callers::Callers;
pub use calls::{CALLS, Call};
pub use findings::SOON_MS;
pub use latencies::{LatencySource, LatencyTrackers};
pub use others::Others;
pub use peer_requests::Desk;
pub use questions::Questions;
use quorate_base::{Identity, Right, Rights};
use quorate_doors::Servers;
use quorate_observe::Text;
use server::Server;
use stream::Stream;
use tokio::task::{LocalSet, spawn_local};
use tokio::{net, runtime, time};

use crate::bell::Doorbell;
use crate::keys::KeyRing;
use crate::reload::Refused;

/// Writes some of the numbers of `/metrics`.
pub type Source = Box<dyn Fn(&mut Text) + Send>;

/// How often the number of suppressed refusal messages is logged.
const COUNTED: Duration = Duration::from_secs(10);

/// The rights that the configuration gives at the moment.
#[derive(Clone)]
pub struct Rules(Arc<Mutex<Rights>>);

impl Rules {
    pub fn new(rights: Rights) -> Rules {
        Rules(Arc::new(Mutex::new(rights)))
    }

    pub fn replace(&self, rights: Rights) {
        *self.0.lock().expect("the lock is not poisoned") = rights;
    }

    pub fn allow(&self, who: Option<&Identity>, right: Right) -> bool {
        self.0.lock().expect("the lock is not poisoned").allow(who, right)
    }

    fn are_by_token(&self) -> bool {
        self.0.lock().expect("the lock is not poisoned").are_by_token()
    }

    fn let_pages_write(&self, said: Option<bool>) -> bool {
        self.0.lock().expect("the lock is not poisoned").let_pages_write(said)
    }
}

/// The admin door's access to the rest of the node.
pub struct Backend {
    pub questions: Questions,
    pub doors: Arc<Servers>,
    /// Wake the loops that generate the doors' pages.
    pub bells: Vec<Arc<Doorbell>>,
    pub sources: Vec<Source>,
    /// Each download of a snapshot holds a reference.
    pub downloads: Arc<()>,
    /// `None`: without TLS. Otherwise certificates are requested, but clients without one are accepted, with the rights of
    /// `ANYBODY`.
    pub tls: Option<Arc<KeyRing>>,
    pub rights: Rules,
    pub token: token::Token,
    /// Files whose present content is not in force.
    pub refused: Refused,
    /// The configured answer to whether pages may change anything: see `Rights::let_pages_write`.
    pub writes: Option<bool>,
    /// The address of this door.
    pub admin: Option<SocketAddr>,
    pub trackers: RefCell<LatencyTrackers>,
    /// For questions to the other members, and for theirs to this node.
    pub others: Others,
    pub desk: RefCell<Option<Desk>>,
    pub callers: Callers,
    /// `None`: the node is not configured for a move.
    pub mover: Option<Arc<quorate_mover::Desk>>,
    /// Whether to notify the service manager, and log, when this node is ready.
    pub tells: bool,
    /// The process ends once this node has been removed from the cluster.
    pub ends: bool,
}

/// Starts the door's thread, which runs until the process ends. Without a listener the thread does the remaining work, such as
/// `notify`.
pub fn start(listener: Option<TcpListener>, backend: Backend) -> io::Result<()> {
    listener.iter().try_for_each(|listener| listener.set_nonblocking(true))?;
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = {
        let _context = runtime.enter();
        listener.map(net::TcpListener::from_std).transpose()?
    };
    let body = move || LocalSet::new().block_on(&runtime, serve(listener, Rc::new(Server::new(backend))));
    std::thread::Builder::new().name("admin".into()).spawn(body).map(drop)
}

async fn serve(listener: Option<net::TcpListener>, server: Rc<Server>) {
    if server.tells() {
        let told = server.clone();
        spawn_local(async move { notify::once_ready(&told).await });
    }
    if server.ends() {
        let left = server.clone();
        spawn_local(async move { notify::end_once_removed(&left).await });
    }
    spawn_local(server.clone().run_background());
    let Some(listener) = listener else { return std::future::pending().await };
    let counted = server.clone();
    spawn_local(async move {
        loop {
            time::sleep(COUNTED).await;
            counted.count_up();
        }
    });
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            time::sleep(Duration::from_millis(100)).await; // For example, too many files are open.
            continue;
        };
        let server = server.clone();
        spawn_local(async move {
            // An error ends the connection, so it cannot be reported to the client.
            let _ = server.receive(stream, from).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;
    use std::sync::atomic::{AtomicBool, Ordering};

    use quorate_base::{ConnId, Incarnation, Index, Member, Membership, NodeId, Role};
    use quorate_pipeline::lane::lane;
    use quorate_pipeline::parcel::{Answer, Ask, Status};
    use quorate_pipeline::peer::Asked;

    use super::*;
    use crate::config::Args;
    use crate::start;

    fn get(at: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(at).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut all = String::new();
        stream.read_to_string(&mut all).unwrap();
        all
    }

    #[test]
    fn http_requests_reach_the_node_and_get_responses() {
        let (asks, mut asked) = lane(4);
        let (mut answer, answers) = lane(4);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let source: Source = Box::new(|text: &mut Text| text.gauge("test", "A test.", &[], 17));
        let downloads = Arc::new(());
        let questions = Questions::new(asks, answers, Doorbell::new().unwrap());
        let (rights, refused) = (Rules::new(Rights::ByToken { certified: false }), Refused::default());
        let config = Args::default().check(1).unwrap();
        let doors = Arc::new(Servers::open(&config.doors, &config.listen, &start::host(1)).unwrap());
        let (sources, bells) = (vec![source], Vec::new());
        let (tls, tells, ends, writes, admin, others) =
            (None, false, false, None, Some(at), Others::default());
        let (desk, mut peers) = Desk::open(Doorbell::new().unwrap());
        let (trackers, desk) =
            (RefCell::new(LatencyTrackers::new(Vec::new(), Vec::new())), RefCell::new(Some(desk)));
        let data = tempfile::tempdir().unwrap();
        let token = token::Token::create(data.path(), admin);
        let close =
            format!("HTTP/1.1\r\nAuthorization: Bearer {}\r\nConnection: close\r\n\r\n", token.secret);
        let backend = Backend {
            token,
            questions,
            doors,
            bells,
            sources,
            downloads: downloads.clone(),
            tls,
            rights,
            writes,
            refused,
            admin,
            trackers,
            others,
            desk,
            callers: Callers::default(),
            mover: None,
            tells,
            ends,
        };
        start(Some(listener), backend).unwrap();

        assert!(get(at, &format!("GET /healthz {close}")).ends_with("\r\n\r\nok\n"));
        // The node does not answer yet: a probe must not hang.
        assert!(get(at, &format!("GET /readyz {close}")).starts_with("HTTP/1.1 503 "));

        let member = Member::new(NodeId(3), Incarnation(7), Role::Voter, "127.0.0.1:7400");
        let over = Arc::new(AtomicBool::new(false));
        let is_over = over.clone();
        let node = std::thread::spawn(move || {
            while !is_over.load(Ordering::Relaxed) {
                let Some((number, ask)) = asked.take() else {
                    std::thread::sleep(Duration::from_millis(1));
                    continue;
                };
                let config = Membership::new(vec![member.clone()]);
                let led = Status { leader: Some(NodeId(2)), commit: Index(5), config, ..Status::default() };
                let reply = match ask {
                    Ask::Status => Answer::Status(Box::new(led)),
                    _ => Answer::Refused("not the leader".into()),
                };
                answer.send((number, reply)); // The first question has timed out; its answer is dropped.
            }
        });
        let two = format!("GET /status HTTP/1.1\r\n\r\nGET /metrics {close}");
        let both = get(at, &two);
        assert!(both.contains("\"leader\":2") && both.contains("\"commit\":5"), "{both}");
        assert!(both.contains("quorate_commit_index 5") && both.contains("quorate_test 17"), "{both}");
        let refused = get(at, &format!("POST /transfer?to=3 {close}"));
        assert!(refused.starts_with("HTTP/1.1 409 ") && refused.contains("not the leader"), "{refused}");
        let running = vec![downloads; download::AT_ONCE];
        let busy = get(at, &format!("GET /snapshot {close}"));
        assert!(busy.starts_with("HTTP/1.1 503 ") && busy.contains("downloads are running"), "{busy}");
        drop(running);
        // These members do not authenticate each other: any local process may have asked at the peer port.
        let mut told = |page: &str| {
            let asked = Asked { by: None, from: None, page: page.into() };
            peers.asked.send((ConnId { slot: 1, generation: 1 }, asked));
            let said = std::iter::repeat_with(|| peers.said.take());
            let said =
                said.inspect(|_| std::thread::sleep(Duration::from_millis(1))).flatten().next().unwrap();
            String::from_utf8(said.1).unwrap()
        };
        std::thread::sleep(Duration::from_millis(50)); // Until the cached status expires.
        assert!(told("node").contains("\"commit\":5"));
        assert!(told("order POST /transfer?to=3").contains("do not authenticate"));
        over.store(true, Ordering::Relaxed);
        node.join().unwrap();
        assert!(get(at, "nonsense\r\n\r\n").starts_with("HTTP/1.1 400 "));
    }
}
