//! Serves one connection to the admin port, with rustls and hyper.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use futures_lite::stream::{self, StreamExt};
use http_body_util::{BodyExt, Either, Full, StreamBody};
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use quorate_base::Permission;
use quorate_tls as tls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio_rustls::TlsAcceptor;

use super::access::Client;
use super::admission::Permit;
use super::download::Download;
use super::http::{Reply, Request};
use super::log_stream::LogStream;
use super::server::{Backend, Job, Outcome, Server};

/// The size limit for the head of a request. The same limit applies separately to the body.
const REQUEST_BYTES_MAX: usize = 8 << 10;

type DownloadBody = StreamBody<stream::BoxedLocal<io::Result<Frame<Bytes>>>>;
type Response = hyper::Response<Either<Full<Bytes>, DownloadBody>>;

struct Connection {
    server: Rc<Server>,
    permit: Permit,
    client: Client,
    download: RefCell<Option<DownloadRecord>>,
    downloaded_bytes: Cell<u64>,
    /// Whether the connection sent all its output before it ended.
    is_flushed: Cell<bool>,
}

/// What the audit log must know about the download on a connection.
struct DownloadRecord {
    client: Client,
    request_line: String,
    /// The total size in bytes.
    length: u64,
}

/// Serves requests until the client closes the connection, or `permit` expires.
pub async fn serve(server: Rc<Server>, permit: Permit, stream: TcpStream, from: SocketAddr) {
    let mut client = Client { from, identity: None, has_token: false };
    let config = server.backend.tls.as_ref().and_then(|tls| tls.current().admin.clone());
    let Some(config) = config else { return serve_http(server, permit, client, stream).await };

    match permit.run(TlsAcceptor::from(config).accept(stream)).await {
        Some(Ok(stream)) => {
            let (_, session) = stream.get_ref();
            client.identity = tls::identity(session.peer_certificates());
            permit.renew();
            serve_http(server, permit, client, stream).await;
        }
        Some(Err(error)) => {
            let tls_error = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
            if let Some(error) = tls_error {
                server.backend.access.log_failed_handshake(&client, &tls::describe_error(error));
            }
        }
        None => {}
    }
}

async fn serve_http(
    server: Rc<Server>,
    permit: Permit,
    client: Client,
    stream: impl AsyncRead + AsyncWrite + Unpin,
) {
    let connection = Rc::new(Connection {
        server,
        permit,
        client,
        download: RefCell::new(None),
        downloaded_bytes: Cell::new(0),
        is_flushed: Cell::new(false),
    });

    let service = service_fn(|request| connection.clone().respond(request));
    let http_future = http1::Builder::new()
        .max_buf_size(REQUEST_BYTES_MAX)
        .max_header_size(REQUEST_BYTES_MAX)
        .header_read_timeout(None) // The permit enforces all timeouts.
        .half_close(true)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(stream), service);

    if let Some(result) = connection.permit.run(http_future).await {
        // A shutdown error is harmless: it occurs if the client closes first, which it may do as
        // soon as it has the whole response.
        connection.is_flushed.set(result.err().is_none_or(|error| error.is_shutdown()));
    }
}

impl Drop for Connection {
    /// Writes the audit line of a download.
    fn drop(&mut self) {
        let Some(DownloadRecord { client, request_line, length }) = self.download.take() else {
            return;
        };

        let sent_bytes = self.downloaded_bytes.get();
        let result = if self.is_flushed.get() && sent_bytes == length { "done" } else { "failed" };
        let detail = format!("{sent_bytes} of {length} bytes were sent");
        client.audit_event(&request_line).log(result, &detail);
    }
}

impl Connection {
    async fn respond(self: Rc<Self>, request: hyper::Request<Incoming>) -> io::Result<Response> {
        let (head, body) = request.into_parts();
        if let Some(reply) = discard_body(body).await? {
            return Ok(with_close_header(to_response(reply)));
        }

        let request = Request::from_head(&head);
        let client = self.server.backend.access.authenticate(&self.client, &request);
        let response = match self.server.authorize(&request, &client) {
            Ok(job) => self.execute(job, client).await?,
            Err(reply) => to_response(reply),
        };

        self.permit.renew();
        // A privileged connection closes after its response, which releases its permit.
        Ok(if self.permit.is_privileged() { with_close_header(response) } else { response })
    }

    async fn execute(self: &Rc<Self>, job: Job, client: Client) -> io::Result<Response> {
        if !job.is_privileged() {
            self.permit.renew();
            return Ok(self.run(job, client).await);
        }

        if !self.permit.try_make_privileged() {
            return Ok(to_response(Reply::error(503, "too many requests are pending; try again")));
        }

        // Use a separate task, so that the client cannot cancel the request and its audit line by
        // breaking the connection.
        let connection = self.clone();
        Ok(spawn_local(async move { connection.run(job, client).await }).await?)
    }

    async fn run(self: &Rc<Self>, job: Job, client: Client) -> Response {
        let request_line = job.request_line.clone();
        match self.server.run(job, &client).await {
            Outcome::Reply(reply) => to_response(reply),
            Outcome::Download(download) => {
                let length = download.length();
                self.download.replace(Some(DownloadRecord { client, request_line, length }));
                self.download_response(download)
            }
            Outcome::LogStream(stream) => self.log_response(stream, client),
        }
    }

    fn download_response(self: &Rc<Self>, download: Box<Download>) -> Response {
        let length = download.length();
        let chunks =
            stream::unfold((download, self.clone()), |(mut download, connection)| async move {
                let chunk = download.next_chunk().await?;
                connection.on_download_chunk(&chunk);
                Some((Ok(Frame::data(chunk)), (download, connection)))
            });

        let mut response = binary_response(StreamBody::new(chunks.boxed_local()));
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
        response
    }

    /// The response ends if a reload of the configuration takes the client's permission away.
    fn log_response(self: &Rc<Self>, stream: LogStream, client: Client) -> Response {
        let state = (stream, client, self.clone());
        let chunks = stream::unfold(state, |(mut stream, client, connection)| async move {
            let Backend { access, cluster, .. } = &connection.server.backend;
            let chunk = stream.next_chunk(&cluster.node).await?;
            if !access.is_allowed(&client, Permission::ReadAll) {
                return None;
            }

            connection.permit.renew();
            Some((Ok(Frame::data(chunk)), (stream, client, connection)))
        });
        binary_response(StreamBody::new(chunks.boxed_local()))
    }

    /// hyper polls for a chunk only after it has sent the previous one, so each chunk means that
    /// the client made progress.
    fn on_download_chunk(&self, chunk: &[u8]) {
        self.permit.renew();
        self.downloaded_bytes.set(self.downloaded_bytes.get() + chunk.len() as u64);
    }
}

/// Reads a request's body, which no route uses, so that the connection can serve the next request.
/// Returns the rejection if the body is chunked or too long.
async fn discard_body(body: Incoming) -> io::Result<Option<Reply>> {
    match body.size_hint().exact() {
        None => Ok(Some(Reply::error(400, "chunked bodies are not supported"))),
        Some(length) if length > REQUEST_BYTES_MAX as u64 => {
            let message = format!("a request may have at most {REQUEST_BYTES_MAX} bytes");
            Ok(Some(Reply::error(413, message)))
        }
        Some(_) => body.collect().await.map(|_| None).map_err(io::Error::other),
    }
}

fn binary_response(body: DownloadBody) -> Response {
    let mut response = Response::new(Either::Right(body));
    let content_type = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

fn to_response(reply: Reply) -> Response {
    reply.into_response().map(|body| Either::Left(Full::from(body)))
}

fn with_close_header(mut response: Response) -> Response {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}
