//! The choice of an I/O runtime.

/// The I/O runtime of the event loops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Runtime {
    /// An event loop on io_uring.
    #[value(name = "io_uring")]
    IoUring,
    /// An event loop on epoll and helper threads, for systems that forbid io_uring.
    Epoll,
    /// A glommio executor, in builds with the Cargo feature `glommio`.
    Glommio,
}

pub const NO_GLOMMIO: &str =
    "this build has no glommio; choose `io_uring`, or build with `--features glommio`";

/// Whether this build has the feature `glommio`.
pub const HAS_GLOMMIO: bool = cfg!(feature = "glommio");
