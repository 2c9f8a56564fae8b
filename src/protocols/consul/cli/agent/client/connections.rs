//! Limits the number of a port's connections, and the memory of their buffers. At a limit, the
//! agent evicts an existing connection instead of rejecting the new one. As a result, idle
//! connections and unfinished requests cannot keep other clients out.

use std::collections::HashMap;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use super::lock;

pub struct Connections {
    count_max: usize,
    buffered_bytes_max: usize,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    entries: HashMap<RawFd, Entry>,
    buffered_bytes: usize,
}

struct Entry {
    stream: Arc<TcpStream>,
    last_request_at: Instant,
    buffered_bytes: usize,
}

/// An open connection. Dropping this value removes the connection from the table.
pub struct Connection {
    stream: Arc<TcpStream>,
    connections: Arc<Connections>,
}

impl Table {
    fn remove(&mut self, fd: RawFd) -> Option<Entry> {
        self.entries.remove(&fd).inspect(|entry| self.buffered_bytes -= entry.buffered_bytes)
    }

    /// Shuts down the connection for which `key` returns the largest value. The shutdown ends the
    /// connection's thread.
    fn evict<K: Ord>(&mut self, key: impl Fn(&Entry) -> K) {
        let victim = self.entries.iter().max_by_key(|(_, entry)| key(entry)).map(|(fd, _)| *fd);
        if let Some(entry) = victim.and_then(|fd| self.remove(fd)) {
            let _ = entry.stream.shutdown(Shutdown::Both);
        }
    }
}

impl Connections {
    pub fn new(count_max: usize, buffered_bytes_max: usize) -> Arc<Connections> {
        Arc::new(Connections { count_max, buffered_bytes_max, table: Mutex::default() })
    }

    /// Adds a connection. If the table is full, evicts the connection whose last request is oldest.
    pub fn add(self: &Arc<Self>, stream: TcpStream) -> Connection {
        let mut table = lock(&self.table);
        if table.entries.len() >= self.count_max {
            table.evict(|entry| std::cmp::Reverse(entry.last_request_at));
        }
        let stream = Arc::new(stream);
        let entry =
            Entry { stream: stream.clone(), last_request_at: Instant::now(), buffered_bytes: 0 };
        table.entries.insert(stream.as_raw_fd(), entry);
        Connection { stream, connections: self.clone() }
    }
}

impl Connection {
    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    pub fn on_request(&self) {
        if let Some(entry) = lock(&self.connections.table).entries.get_mut(&self.stream.as_raw_fd())
        {
            entry.last_request_at = Instant::now();
        }
    }

    /// Records the size of this connection's buffer. While all buffers together exceed the limit,
    /// evicts the connection with the largest buffer. Fails if this connection was evicted earlier.
    pub fn set_buffered_bytes(&self, buffered_bytes: usize) -> io::Result<()> {
        let mut table = lock(&self.connections.table);
        let entry = table
            .entries
            .get_mut(&self.stream.as_raw_fd())
            .ok_or(io::ErrorKind::ConnectionAborted)?;
        let previous_bytes = std::mem::replace(&mut entry.buffered_bytes, buffered_bytes);
        table.buffered_bytes = table.buffered_bytes - previous_bytes + buffered_bytes;
        while table.buffered_bytes > self.connections.buffered_bytes_max {
            table.evict(|entry| entry.buffered_bytes);
        }
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        lock(&self.connections.table).remove(self.stream.as_raw_fd());
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn limits_evict_the_idlest_and_the_largest_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connections = Connections::new(2, 100);
        let connect =
            || connections.add(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let active_conn = connect();
        let idle_conn = connect();
        active_conn.on_request();
        let large_conn = connect();
        assert!(idle_conn.set_buffered_bytes(0).is_err());
        assert_eq!(idle_conn.stream().peek(&mut [0]).unwrap(), 0);

        large_conn.set_buffered_bytes(90).unwrap();
        active_conn.set_buffered_bytes(20).unwrap();
        assert!(large_conn.set_buffered_bytes(90).is_err());
        drop((active_conn, idle_conn, large_conn));
        assert_eq!(lock(&connections.table).buffered_bytes, 0);
    }
}
