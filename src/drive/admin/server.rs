//! Accepts connections of the admin door, checks the rights of each request, carries it out and logs it.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::planted::{self, Bug};
use quorate_base::{ANYBODY, Identity, Nanos, Right, rights};
use quorate_observe::{Act, Audit, Text, lines};
use quorate_pipeline::peer::Asked;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio::time;

use super::admission::{Admission, in_time};
use super::answer::{self, Reply, Request};
use super::cached_answer::CachedAnswer;
use super::calls::{self, Route};
use super::download::Download;
use super::{Backend, Stream, board, browsers, callers, peer_requests, token};
use crate::clock;

/// The longest head, and the longest body, of a request.
const REQUEST_MAX: usize = 8 << 10;

/// How long one round of questions to all members serves all dashboards.
const CLUSTER: Nanos = Nanos(900_000_000);

pub struct Server {
    backend: Backend,
    admission: Admission,
    audit: RefCell<Audit>,
    /// Shared by all open dashboards.
    cluster: CachedAnswer<Result<Value, String>>,
}

struct Client {
    from: SocketAddr,
    by: Option<Arc<Identity>>,
    /// Its current request has the admin token.
    has_token: bool,
}

enum Next {
    /// The request was answered, and another may follow.
    Again,
    End,
    Job(Job),
}

/// A request whose client has the right to it, and which may take long.
struct Job {
    route: Route,
    right: Right,
    what: String,
    keep: bool,
}

impl Client {
    fn act<'a>(&'a self, what: &'a str) -> Act<'a> {
        let named = self.by.as_ref().filter(|by| !by.subject.is_empty());
        let who = named.map_or(if self.has_token { token::FILE } else { ANYBODY }, |by| &by.subject);
        Act { door: "admin", who, from: self.from, what }
    }
}

impl Server {
    pub fn new(backend: Backend) -> Server {
        let (admission, audit) = Default::default();
        Server { backend, admission, audit, cluster: CachedAnswer::new(CLUSTER) }
    }

    /// Records latencies once a second, and answers other nodes, until the process ends.
    pub async fn run_background(self: Rc<Server>) {
        if let Some(desk) = self.backend.desk.take() {
            spawn_local(peer_requests::serve(desk, self.clone()));
        }
        let mut seconds = time::interval(Duration::from_secs(1));
        loop {
            seconds.tick().await;
            self.backend.trackers.borrow_mut().look(clock::wall_ms() / 1000);
        }
    }

    /// Answers a question of another node's admin door.
    pub async fn answer_peer(&self, asked: &Asked) -> Value {
        let page = &asked.page[..];
        let is_open = !page.starts_with("order ") && !page.starts_with("connections ");
        if !is_open && asked.by.is_none() && !self.backend.knows_nodes() {
            return json!({ "error": "members of this cluster do not authenticate each other; use that node's own admin door" });
        }
        let said = match page.split(' ').collect::<Vec<_>>()[..] {
            ["node"] => self.backend.itself().await,
            ["move"] => Ok(self.backend.own_move()),
            ["trace", of] => self.backend.own_traces(of).await,
            ["hour", of, op] => Ok(json!({ "hour": self.backend.trackers.borrow().hour(of, op) })),
            ["connections", by] => match callers::cost(by) {
                Some(by) => Ok(self.backend.callers(by).await),
                None => Err("connections can be sorted by requests, watches or unread bytes".into()),
            },
            ["order", method, target] => {
                let said = self.backend.carry_out(method, target).await;
                log_order(asked, &format!("{method} {target}"), &said);
                Ok(said)
            }
            _ => Err(format!("this release has no page {page:?} for other nodes")),
        };
        said.unwrap_or_else(|why| json!({ "error": why }))
    }

    async fn cluster(&self) -> Result<Value, String> {
        self.cluster.take(async || self.backend.cluster().await).await
    }

    /// Other members' admin doors, where a dashboard continues if this node fails. Empty for a client without the right to see
    /// them.
    async fn other_doors(&self, client: &Client) -> Vec<String> {
        if !self.may(client, Right::See) {
            return Vec::new();
        }
        let cluster = self.cluster().await.unwrap_or_default();
        let others = cluster["members"].as_array().into_iter().flatten();
        let others = others.filter(|member| member["id"] != cluster["asked"]);
        others.filter_map(|member| member["admin"].as_str().map(str::to_owned)).collect()
    }

    pub fn tells(&self) -> bool {
        self.backend.tells
    }

    pub fn ends(&self) -> bool {
        self.backend.ends
    }

    pub async fn is_removed(&self) -> bool {
        self.backend.questions.cached_status().await.is_ok_and(|status| status.removed)
    }

    /// The same answer as that of `/readyz`.
    pub async fn is_ready(&self) -> bool {
        answer::readyz(self.backend.questions.cached_status().await).code == 200
    }

    /// Logs how many refusals had no line of their own.
    pub fn count_up(&self) {
        self.audit.borrow_mut().due(clock::now());
    }

    pub async fn receive(&self, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
        let keys = self.backend.tls.as_ref().map(|tls| tls.now());
        let config = keys.as_ref().and_then(|keys| keys.admin.as_ref());
        let accepted = self.admission.wait(Stream::accept(stream, config)).await;
        let mut stream = accepted.inspect_err(|why| {
            if why.kind() == ErrorKind::InvalidData {
                let line = || {
                    Client { from, by: None, has_token: false }.act("TLS handshake").refused(&why.to_string())
                };
                self.audit.borrow_mut().refuse(clock::now(), ("TLS", b""), from, line);
            }
        })?;
        let mut client = Client { from, by: stream.by(), has_token: false };
        let mut input = Vec::new();
        loop {
            let job = match self.admission.wait(self.greet(&mut stream, &mut input, &mut client)).await? {
                Next::Again => continue,
                Next::End => return Ok(()),
                Next::Job(job) => job,
            };
            let is_open = match job.right {
                Right::See => self.admission.wait(self.respond(job, &mut stream, &client)).await?,
                _ => match self.admission.enter() {
                    Some(_place) => self.respond(job, &mut stream, &client).await?,
                    None => {
                        let reply = Reply::error(503, "too many requests are pending; try again");
                        self.admission.wait(send(&mut stream, &reply, job.keep)).await?
                    }
                },
            };
            if !is_open {
                return Ok(());
            }
        }
    }

    /// Returns whether the connection stays open.
    async fn respond(&self, job: Job, stream: &mut Stream, client: &Client) -> io::Result<bool> {
        let keep = job.keep;
        match self.run(job, stream, client).await? {
            Some(reply) => in_time(send(stream, &reply, keep)).await,
            None => Ok(false),
        }
    }

    /// Takes one request. Answers it if it needs no right, or if its client lacks the right.
    async fn greet(&self, stream: &mut Stream, input: &mut Vec<u8>, client: &mut Client) -> io::Result<Next> {
        let request = loop {
            match answer::parse(input, REQUEST_MAX) {
                Ok(Some((request, len))) => {
                    input.drain(..len);
                    break Ok(request);
                }
                Ok(None) => {}
                Err(reply) => break Err(reply),
            }
            let mut part = [0; 2048];
            match stream.read(&mut part).await? {
                0 => return Ok(Next::End),
                n => input.extend_from_slice(&part[..n]),
            }
        };
        client.has_token =
            request.as_ref().is_ok_and(|request| self.backend.token.accepts(clock::now(), request));
        let keep = request.as_ref().is_ok_and(|request| request.keep);
        let reply = match request.and_then(|request| self.admit(&request, client)) {
            Ok((route, Some(right), what)) => {
                return Ok(Next::Job(Job { route, right, what, keep }));
            }
            Ok((Route::Readyz, ..)) => {
                let reply = answer::readyz(self.backend.questions.cached_status().await);
                if self.may(client, Right::See) { reply } else { answer::bare(&reply) }
            }
            Ok((Route::File(path), ..)) => board::show(&path, &self.other_doors(client).await),
            Ok(_) => Reply::text(200, "ok\n"),
            Err(reply) => reply,
        };
        Ok(if send(stream, &reply, keep).await? { Next::Again } else { Next::End })
    }

    fn pages_write(&self) -> bool {
        self.backend.rights.let_pages_write(self.backend.writes)
    }

    fn may(&self, client: &Client, right: Right) -> bool {
        let has_token = client.has_token || right == Right::ReadAll && planted::is(Bug::OpenAdminData);
        let rights = &self.backend.rights;
        has_token && rights.are_by_token() || rights.allow(client.by.as_deref(), right)
    }

    /// Returns the request, the right that it uses, and its text for the log; or the refusal.
    fn admit(&self, request: &Request, client: &Client) -> Result<(Route, Option<Right>, String), Reply> {
        let call = calls::find(request, &self.backend.doors)?;
        let query = if request.query.is_empty() { "" } else { "?" };
        let what = format!("{} {}{query}{}", request.method, request.path, request.query);
        let by = client.by.as_deref();
        if let Some(right) = call.right
            && let Some(why) =
                browsers::refuse(request, right, client.from, self.backend.tls.is_some(), self.pages_write())
        {
            let line = || client.act(&what).refused(&why);
            self.audit.borrow_mut().refuse(clock::now(), ("browser", b""), client.from, line);
            return Err(Reply::error(403, why));
        }
        if let Some(right) = call.right
            && !self.may(client, right)
        {
            let subject = by.map_or(&b""[..], |by| by.subject.as_bytes());
            let line = || client.act(&what).refused(&format!("lacks {}", right.key()));
            let needs_token = right != Right::See && self.backend.rights.are_by_token();
            // Every command first asks without the token, so that is not logged.
            if !needs_token || !request.token.is_empty() {
                self.audit.borrow_mut().refuse(clock::now(), (call.name, subject), client.from, line);
            }
            return Err(match needs_token {
                true => self.backend.token.challenge(clock::now(), right),
                false => Reply::error(403, rights::lacks(by, right, self.backend.tls.is_some())),
            });
        }
        let right = call.right;
        Ok((call.route()?, right, what))
    }

    /// `None`: the response was a file, which was sent in pieces, and the connection ends.
    async fn run(&self, job: Job, stream: &mut Stream, client: &Client) -> io::Result<Option<Reply>> {
        let Backend { questions, sources, .. } = &self.backend;
        let act = client.act(&job.what);
        let reply = match job.route {
            Route::Healthz | Route::Readyz | Route::File(_) => unreachable!("answered at once"),
            Route::Cluster => match self.cluster().await {
                Ok(mut cluster) => {
                    let may = |right| self.may(client, right);
                    let writes = self.pages_write();
                    cluster["may"] = json!({
                        "operate": writes && may(Right::Operate),
                        "save": writes && may(Right::ReadAll),
                        "read": may(Right::ReadAll),
                        "needs_token": !client.has_token && self.backend.rights.are_by_token(),
                    });
                    Reply::json(200, cluster)
                }
                Err(why) => Reply::error(503, why),
            },
            Route::Metrics => {
                let mut text = Text::default();
                if let Ok(status) = questions.status().await {
                    answer::gauges(&mut text, &status);
                }
                if let Some(keys) = self.backend.tls.as_ref().map(|tls| tls.now()) {
                    answer::ends(&mut text, &keys.shown);
                }
                sources.iter().for_each(|source| source(&mut text));
                Reply::text(200, text.finish())
            }
            Route::Status => answer::status(questions.status().await, &self.backend.files()),
            Route::Hour(of, op) => match self.backend.hour(&of, &op).await {
                Ok(hour) => Reply::json(200, hour),
                Err(why) => Reply::error(503, why),
            },
            Route::Traces(of) => match self.backend.traces(&of).await {
                Ok(traces) => Reply::json(200, traces),
                Err(why) => Reply::error(503, why),
            },
            Route::Order(ask) => self.backend.order(ask, &job.what).await,
            Route::Connections(by) => self.backend.connections(by).await,
            Route::End(ending) => self.backend.end(&ending, &job.what).await,
            Route::Move => self.backend.move_report().await,
            Route::MoveData => self.backend.move_data(),
            Route::MoveOrder(order) => self.backend.move_order(order, &job.what).await,
            Route::Log => Reply::text(200, newest_lines()),
            Route::Page(door, name) => self.backend.page(door, &name).await,
            Route::Data(name, query) => self.backend.data(&name, &query).await,
            Route::Download => match Download::prepare(&self.backend).await {
                Ok(download) => {
                    let (length, mut sent) = (download.length(), 0);
                    let done = download.send(stream, &mut sent).await;
                    let result = if done.is_ok() { "done" } else { "failed" };
                    act.log(result, &format!("{sent} of {length} bytes were sent"));
                    return done.map(|()| None);
                }
                Err(reply) => reply,
            },
        };
        if job.right != Right::See {
            act.log(result_of(reply.code.into()), &reply.why());
        }
        Ok(Some(reply))
    }
}

/// Ends the connection after the reply, unless `keep` is set. Returns `keep`.
async fn send(stream: &mut Stream, reply: &Reply, keep: bool) -> io::Result<bool> {
    stream.write_all(&reply.encode(keep)).await?;
    if !keep {
        stream.finish().await?;
    }
    Ok(keep)
}

/// Logs which member has forwarded the order. That member's log names its client.
fn log_order(asked: &Asked, what: &str, said: &Value) {
    let who = asked.by.map_or("a member".to_owned(), |id| format!("node {id}"));
    let from = SocketAddr::new(asked.from.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0);
    let act = Act { door: "peer", who: &who, from, what };
    act.log(result_of(said["code"].as_u64().unwrap_or(0)), said["said"]["error"].as_str().unwrap_or(""));
}

fn result_of(code: u64) -> &'static str {
    match code {
        200 | 202 => "done",
        404 | 409 => "failed",
        _ => "unknown", // The node did not answer in time.
    }
}

/// The newest lines of this process' log.
fn newest_lines() -> String {
    let (_, lines) = lines::since(0);
    lines.iter().map(|line| format!("{} {:>5} {}\n", line.at, line.level, line.text)).collect()
}
