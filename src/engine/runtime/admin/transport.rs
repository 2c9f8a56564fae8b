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
use quorate_tls as tls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio_rustls::TlsAcceptor;

use super::admission::Permit;
use super::download::Download;
use super::http::{Reply, Request};
use super::server::{Client, Job, Outcome, Server};

/// The size limit for the head of a request. The same limit applies separately to the body.
const REQUEST_BYTES_MAX: usize = 8 << 10;

type DownloadBody = StreamBody<stream::BoxedLocal<io::Result<Frame<Bytes>>>>;
type Response = hyper::Response<Either<Full<Bytes>, DownloadBody>>;

struct Connection {
    server: Rc<Server>,
    permit: Permit,
    client: Client,
    /// The client, the request line and the total size in bytes of the download on this connection.
    /// They are kept for the audit log.
    download: RefCell<Option<(Client, String, u64)>>,
    downloaded_bytes: Cell<u64>,
    /// Whether the connection sent all its output before it ended.
    is_flushed: Cell<bool>,
}

/// Serves requests until the client closes the connection, or `permit` expires.
pub async fn serve(server: Rc<Server>, permit: Permit, stream: TcpStream, from: SocketAddr) {
    let mut client = Client { from, identity: None, has_token: false };
    let Some(config) = server.backend.tls.as_ref().and_then(|tls| tls.current().admin.clone())
    else {
        return serve_http(server, permit, client, stream).await;
    };
    match permit.run(TlsAcceptor::from(config).accept(stream)).await {
        Some(Ok(stream)) => {
            client.identity = tls::identity(stream.get_ref().1.peer_certificates());
            permit.renew();
            serve_http(server, permit, client, stream).await;
        }
        Some(Err(error)) => {
            if let Some(error) =
                error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>())
            {
                server.log_failed_handshake(&client, &tls::describe_error(error));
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
    let (download, downloaded_bytes, is_flushed) = Default::default();
    let connection =
        Rc::new(Connection { server, permit, client, download, downloaded_bytes, is_flushed });
    let http_future = http1::Builder::new()
        .max_buf_size(REQUEST_BYTES_MAX)
        .max_header_size(REQUEST_BYTES_MAX)
        .header_read_timeout(None) // The permit enforces all timeouts.
        .half_close(true)
        .title_case_headers(true)
        .serve_connection(
            TokioIo::new(stream),
            service_fn(|request| connection.clone().respond(request)),
        );
    if let Some(result) = connection.permit.run(http_future).await {
        // A shutdown error is harmless: it occurs if the client closes first, which it may do as
        // soon as it has the whole response.
        connection.is_flushed.set(result.err().is_none_or(|error| error.is_shutdown()));
    }
}

impl Drop for Connection {
    /// Writes the audit line of a download.
    fn drop(&mut self) {
        let Some((client, request_line, length)) = self.download.take() else { return };
        let sent_bytes = self.downloaded_bytes.get();
        let result = if self.is_flushed.get() && sent_bytes == length { "done" } else { "failed" };
        client
            .audit_event(&request_line)
            .log(result, &format!("{sent_bytes} of {length} bytes were sent"));
    }
}

impl Connection {
    async fn respond(self: Rc<Self>, request: hyper::Request<Incoming>) -> io::Result<Response> {
        let (head, body) = request.into_parts();
        // No route reads a body. Discard the body, so that the connection can serve the next
        // request.
        let rejection = match body.size_hint().exact() {
            None => Some(Reply::error(400, "chunked bodies are not supported")),
            Some(length) if length > REQUEST_BYTES_MAX as u64 => Some(Reply::error(
                413,
                format!("a request may have at most {REQUEST_BYTES_MAX} bytes"),
            )),
            Some(_) => body.collect().await.map(|_| None).map_err(io::Error::other)?,
        };
        if let Some(reply) = rejection {
            return Ok(with_close_header(to_response(reply)));
        }
        let request = Request::from_head(&head);
        let client = self.server.authenticate(&self.client, &request);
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
                self.download.replace(Some((client, request_line, download.length())));
                self.download_response(download)
            }
        }
    }

    fn download_response(self: &Rc<Self>, download: Box<Download>) -> Response {
        let length = download.length();
        // hyper polls for a chunk only after it has sent the previous one, so each poll means that
        // the client made progress.
        let chunks =
            stream::unfold((download, self.clone()), |(mut download, connection)| async move {
                let chunk = download.next_chunk().await?;
                connection.permit.renew();
                connection
                    .downloaded_bytes
                    .set(connection.downloaded_bytes.get() + chunk.len() as u64);
                Some((Ok(Frame::data(chunk)), (download, connection)))
            });
        let mut response = Response::new(Either::Right(StreamBody::new(chunks.boxed_local())));
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
        response
    }
}

fn to_response(reply: Reply) -> Response {
    reply.into_response().map(|body| Either::Left(Full::from(body)))
}

fn with_close_header(mut response: Response) -> Response {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}
