//! The control protocol between `quorate dev restart` and the running `quorate dev`. It exchanges
//! one request line and one response line over a Unix socket in the cluster's directory.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};

use super::options::path_error;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a short path to the control socket, and a handle of `dir` that must stay open while the
/// path is used. The path refers to that handle under `/proc/self/fd`, because a socket's path is
/// limited to 108 bytes and `dir` may be longer.
fn socket_path(dir: &Path) -> Result<(File, PathBuf)> {
    let dir_handle = File::open(dir).map_err(|e| path_error(dir, e))?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/dev.socket", dir_handle.as_raw_fd()));
    Ok((dir_handle, path))
}

pub struct ControlSocket(UnixListener);

impl ControlSocket {
    /// Binds the control socket. The caller holds the directory's lock, so any existing socket is
    /// stale and is removed.
    pub fn open(dir: &Path) -> Result<ControlSocket> {
        let (_dir_handle, path) = socket_path(dir)?;
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).map_err(|e| path_error(dir, e))?;
        listener.set_nonblocking(true).map_err(|e| path_error(dir, e))?;
        Ok(ControlSocket(listener))
    }

    /// Handles all pending requests.
    pub fn serve(&self, mut handler: impl FnMut(&str) -> Result<String>) {
        while let Ok((stream, _)) = self.0.accept() {
            // Ignore errors, such as a client that has disconnected.
            let _ = handle_connection(&stream, &mut handler);
        }
    }
}

fn handle_connection(
    mut stream: &UnixStream,
    handler: &mut impl FnMut(&str) -> Result<String>,
) -> std::io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    match handler(line.trim()) {
        Ok(text) => writeln!(stream, "ok {text}"),
        Err(error) => writeln!(stream, "error {error:#}"),
    }
}

/// Sends a request to the `quorate dev` process that runs in `dir`, and returns its response.
pub fn send_request(dir: &Path, request: &str) -> Result<String> {
    let (_dir_handle, path) = socket_path(dir)?;
    let not_running_error = |e| {
        anyhow!("no `quorate dev` runs in {} ({e}); start it, or pass its --data", dir.display())
    };

    let mut stream = UnixStream::connect(path).map_err(not_running_error)?;
    let mut line = String::new();
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).map_err(not_running_error)?;
    writeln!(stream, "{request}").map_err(not_running_error)?;
    BufReader::new(stream).read_line(&mut line).map_err(not_running_error)?;

    match line.trim().split_once(' ') {
        Some(("ok", text)) => Ok(text.to_owned()),
        Some((_, error)) => bail!("{error}"),
        None => bail!("the `quorate dev` there has ended meanwhile"),
    }
}
