//! Asks a question at another node's peer port, without a member's link: see `pipeline::peer::Question`.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use quorate_base::NodeId;
use quorate_pipeline::peer::{DOUBT, DirKey, Question, Secrets, take_answer};
use quorate_tls::Socket;
use rustls::ClientConfig;

/// The longest answer that is accepted.
const ANSWER_MAX: usize = 16 << 20;

/// The node to ask, and the credentials to show it.
pub struct Whom<'a> {
    pub at: SocketAddr,
    /// The name that its certificate must have, if the trust in `tls` requires one.
    pub host: &'a str,
    pub tls: Option<&'a Arc<ClientConfig>>,
    pub secrets: Option<&'a Secrets>,
    /// For pages only: the id of the contacted member, and the key of this node's data directory.
    pub node: NodeId,
    pub key: Option<&'a DirKey>,
}

/// Each step takes at most `patience`.
pub fn ask(whom: &Whom<'_>, question: &Question, patience: Duration) -> io::Result<Vec<u8>> {
    let stream = TcpStream::connect_timeout(&whom.at, patience)?;
    stream.set_read_timeout(Some(patience))?;
    stream.set_write_timeout(Some(patience))?;
    let mut socket = Socket::new(stream, whom.host, whom.tls)?;
    socket.write_all(&question.encode())?;
    let (mut heard, mut part) = (Vec::new(), [0; 4096]);
    loop {
        let count = socket.read(&mut part)?;
        heard.extend_from_slice(&part[..count]);
        if let Some(doubt) = heard.strip_prefix(DOUBT).filter(|_| count > 0) {
            let Some(doubt) = doubt.first_chunk() else { continue };
            if whom.secrets.is_none() && *question == Question::Members {
                let why = "it requires the cluster's secret: name its file as peer-secret";
                return Err(io::Error::other(why));
            }
            socket.write_all(&question.show(whom.node, doubt, whom.secrets, whom.key))?;
            heard.clear();
            continue;
        }
        match take_answer(&heard).map_err(io::Error::other)? {
            Some(answer) => return Ok(answer.to_vec()),
            None if count == 0 => {
                return Err(io::Error::other(
                    "it closed the connection; check the certificates, or the secret",
                ));
            }
            None if heard.len() > ANSWER_MAX => return Err(io::Error::other("its response is too long")),
            None => {}
        }
    }
}
