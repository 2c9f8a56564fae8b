//! The interface through which an event loop submits I/O requests and receives completions. The
//! module `ring` implements it with io_uring. The module `epoll` implements it for systems that
//! forbid io_uring. The two differ only in performance.

mod buffers;
mod epoll;
mod interface;
mod ring;
mod workers;

pub use self::buffers::BufferPool;
pub use self::epoll::Epoll;
pub use self::interface::{Completion, Kernel, OpenFn, Request, RequestKind, iovec_for};
pub use self::ring::{Ring, footprint, optional_features, probe};
