//! Counters that one thread increases and others read.

use std::sync::atomic::{AtomicU64, Ordering};

/// A counter that only one thread may update, which lets it avoid atomic read-modify-write
/// instructions. Any thread may read it.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    #[inline]
    pub fn add(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }

    /// Replaces the value. This is for counters that serve as gauges.
    pub fn set(&self, n: u64) {
        self.0.store(n, Ordering::Relaxed);
    }

    pub fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Whether a metric only ever grows (`Total`, a Prometheus counter), or can also fall (`Gauge`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Total,
    Gauge,
}

/// Declares a struct of [`Counter`]s. Each field's name and doc comment become the name and help
/// text of its metric.
#[macro_export]
macro_rules! counters {
    ($(#[$doc:meta])* $name:ident {
        $($(#[doc = $help:literal])+ $field:ident: $kind:ident,)*
    }) => {
        $(#[$doc])*
        #[derive(Debug, Default)]
        pub struct $name {
            $($(#[doc = $help])+ pub $field: $crate::Counter,)*
        }

        impl $name {
            /// The current values of all counters, in the order in which they are declared.
            pub fn all(&self) -> impl Iterator<Item = $crate::Metric> {
                [$($crate::Metric {
                    name: stringify!($field),
                    help: concat!($($help),+).trim_ascii(),
                    kind: $crate::Kind::$kind,
                    value: self.$field.read(),
                },)*].into_iter()
            }
        }
    };
}

/// A counter's value with its name and help text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metric {
    pub name: &'static str,
    pub help: &'static str,
    pub kind: Kind,
    pub value: u64,
}

counters!(
    /// The counters of an event loop.
    LoopCounters {
        /// Times that the thread slept.
        sleeps: Total,
        /// Iterations of the event loop.
        iterations: Total,
        /// Iterations that took longer than 100 ms.
        long_iterations: Total,
        /// The longest iteration since the start, in microseconds.
        longest_iteration_us: Gauge,
        /// System calls that handed requests to the kernel.
        syscalls: Total,
        /// Connections accepted.
        accepted: Total,
        /// Connections rejected because the connection table was full.
        accepts_rejected: Total,
        /// Failures of accept, such as too many open files.
        accept_errors: Total,
        /// Open connections.
        connections: Gauge,
        /// The limit of open connections.
        connections_max: Gauge,
        /// Successful TLS handshakes.
        handshakes: Total,
        /// Failed TLS handshakes.
        handshakes_failed: Total,
        /// Bytes received from sockets.
        bytes_in: Total,
        /// Bytes sent to sockets.
        bytes_out: Total,
        /// Times that bytes arrived while no receive buffer was free.
        buffer_shortages: Total,
        /// Synced writes handed to the disk.
        disk_writes: Total,
        /// Bytes of synced writes.
        disk_write_bytes: Total,
        /// Reads handed to the disk.
        disk_reads: Total,
        /// Disk requests in flight.
        disk_pending: Gauge,
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_report_their_names() {
        let counters = LoopCounters::default();
        counters.sleeps.add(2);
        counters.sleeps.add(3);
        let first = counters.all().next().unwrap();
        assert_eq!(
            (first.name, first.help, first.value),
            ("sleeps", "Times that the thread slept.", 5)
        );
        assert_eq!(
            counters.all().find(|n| n.kind == Kind::Gauge).unwrap().name,
            "longest_iteration_us"
        );
    }
}
