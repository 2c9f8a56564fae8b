//! A connection between two loadgen processes. It carries one JSON message on each line, and empty
//! lines as heartbeats.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The first line of the started process. Raise the last number whenever a message changes.
const GREETING: &str = concat!("loadgen ", env!("CARGO_PKG_VERSION"), ", protocol 3");
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// After this long without a line, the other side counts as dead.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// A longer line ends the connection.
const LINE_BYTES_MAX: u64 = 64 << 20;

type Writer = Arc<Mutex<Box<dyn Write + Send>>>;

pub struct Link {
    /// `None` once the link is closed.
    writer: Option<Writer>,
    lines: Receiver<String>,
    /// The process at the other end, and the thread that returns the last lines of its standard
    /// error.
    child: Option<(Child, JoinHandle<String>)>,
    socket: Option<TcpStream>,
    /// Set when the input has ended.
    pub has_ended: Arc<AtomicBool>,
    last_polled_line_at: Option<Instant>,
}

fn write_line(writer: &Writer, line: &str) -> io::Result<()> {
    let mut writer = writer.lock().expect("not poisoned");
    writer.write_all(format!("{line}\n").as_bytes()).and_then(|()| writer.flush())
}

/// Passes the lines of `reader` to `sender`, until the input ends or a line is too long.
fn read_lines(reader: impl Read, sender: &SyncSender<String>) {
    let mut reader = BufReader::new(reader);
    while let Some(Ok(line)) = reader.by_ref().take(LINE_BYTES_MAX).lines().next()
        && line.len() < LINE_BYTES_MAX as usize
    {
        if line.is_empty() {
            // Heartbeats must not fill the pipe of an idle link.
            _ = sender.try_send(line);
        } else {
            _ = sender.send(line);
        }
    }
}

/// The last lines of a program's output, for an error message.
pub fn last_lines(output: &str) -> String {
    let lines = Vec::from_iter(output.lines().map(str::trim).filter(|line| !line.is_empty()));
    lines[lines.len().saturating_sub(3)..].join("; ")
}

impl Link {
    pub fn new(reader: impl Read + Send + 'static, writer: impl Write + Send + 'static) -> Link {
        let (sender, lines) = sync_channel(4096);
        let has_ended = Arc::new(AtomicBool::new(false));
        let end_flag = has_ended.clone();
        thread::spawn(move || {
            read_lines(reader, &sender);
            end_flag.store(true, Ordering::Relaxed);
        });

        Link {
            writer: Some(Arc::new(Mutex::new(Box::new(writer)))),
            lines,
            child: None,
            socket: None,
            has_ended,
            last_polled_line_at: None,
        }
    }

    pub fn over_tcp(socket: TcpStream) -> io::Result<Link> {
        socket.set_nodelay(true)?;
        let mut link = Link::new(socket.try_clone()?, socket.try_clone()?);
        link.socket = Some(socket);
        Ok(link)
    }

    /// Starts a command, sends `preamble` to it, and waits for its greeting.
    pub fn spawn(mut command: Command, mut preamble: impl Read) -> Result<Link> {
        // Ctrl-C must reach only this process, which then collects the results and cleans up.
        command
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot run {}", command.get_program().display()))?;

        let mut input = child.stdin.take().expect("piped");
        let errors = child.stderr.take().expect("piped");
        let errors = thread::spawn(|| last_lines(&io::read_to_string(errors).unwrap_or_default()));

        // If this fails, the command's own message is more useful.
        _ = io::copy(&mut preamble, &mut input);
        let mut link = Link::new(child.stdout.take().expect("piped"), input);
        link.child = Some((child, errors));
        link.await_greeting()
    }

    pub fn greet(self) -> Link {
        self.writer.iter().for_each(|writer| _ = write_line(writer, GREETING));
        self.with_heartbeats()
    }

    /// Skips the lines that a login script may print first.
    pub fn await_greeting(mut self) -> Result<Link> {
        loop {
            let line = self.next_line()?;
            if line.starts_with("loadgen ") {
                ensure!(
                    line == GREETING,
                    "it runs {line}, but this is {GREETING}; use the same version everywhere"
                );
                return Ok(self.with_heartbeats());
            }
        }
    }

    fn with_heartbeats(self) -> Link {
        let writer = Arc::downgrade(self.writer.as_ref().expect("the link is new"));
        thread::spawn(move || {
            while writer.upgrade().is_some_and(|writer| write_line(&writer, "").is_ok()) {
                thread::sleep(HEARTBEAT_INTERVAL);
            }
        });
        self
    }

    /// Sends a message. If that fails, the next `receive` reports why.
    pub fn send(&self, message: &impl Serialize) {
        let line = serde_json::to_string(message).expect("messages are valid JSON");
        self.writer.iter().for_each(|writer| _ = write_line(writer, &line));
    }

    pub fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        loop {
            if let Some(message) = self.receive_or_heartbeat()? {
                return Ok(message);
            }
        }
    }

    pub fn receive_or_heartbeat<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        let line = self.next_line()?;
        (!line.is_empty())
            .then(|| serde_json::from_str(&line).context("it sent an unknown message"))
            .transpose()
    }

    /// Discards all input. Returns whether it included a message, or the other side has fallen
    /// silent.
    pub fn is_interrupted(&mut self) -> bool {
        let last_line_at = self.last_polled_line_at.get_or_insert_with(Instant::now);
        let mut lines = self.lines.try_iter().inspect(|_| *last_line_at = Instant::now());
        let has_message = lines.any(|line| !line.is_empty());

        if last_line_at.elapsed() > SILENCE_MAX {
            self.close(Duration::ZERO);
        }
        has_message || self.writer.is_none()
    }

    fn next_line(&mut self) -> Result<String> {
        ensure!(self.writer.is_some(), "the connection was lost earlier");
        self.last_polled_line_at = None;

        match self.lines.recv_timeout(SILENCE_MAX) {
            Ok(line) => Ok(line),
            Err(RecvTimeoutError::Timeout) => {
                self.close(Duration::ZERO);
                bail!("it has been silent for {} s", SILENCE_MAX.as_secs())
            }
            Err(RecvTimeoutError::Disconnected) => {
                let errors = self.close(SILENCE_MAX).filter(|text| !text.is_empty());
                Err(anyhow!(errors.unwrap_or("it has exited".into())))
            }
        }
    }

    /// Ends the input of the other process, and lets it clean up. Returns its last error messages.
    fn close(&mut self, timeout: Duration) -> Option<String> {
        self.writer = None;
        self.socket.iter().for_each(|socket| _ = socket.shutdown(Shutdown::Both));

        let (mut child, errors) = self.child.take()?;
        let start = Instant::now();
        while !errors.is_finished() && start.elapsed() < timeout {
            thread::sleep(Duration::from_millis(2));
        }

        _ = (child.kill(), child.wait());
        errors.is_finished().then(|| errors.join().ok()).flatten()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.close(SILENCE_MAX);
    }
}
