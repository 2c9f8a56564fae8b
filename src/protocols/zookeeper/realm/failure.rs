//! The error of code that both checks a request and reads znodes.

use std::convert::Infallible;

use quorate_tables::access::ReadError;

use super::jute::DecodeError;

/// Why an operation has failed. `E` is the error type of the reader's `Access`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure<E = ReadError> {
    /// The client gets this error code.
    Code(i32),
    /// A znode is unreadable, so the operation has no result.
    Read(E),
}

/// Separates an operation's result for the client from a failed read.
pub fn split_failure<T, E>(result: Result<T, Failure<E>>) -> Result<Result<T, i32>, E> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(Failure::Code(code)) => Ok(Err(code)),
        Err(Failure::Read(error)) => Err(error),
    }
}

impl<E> From<i32> for Failure<E> {
    fn from(code: i32) -> Self {
        Failure::Code(code)
    }
}

impl<E> From<DecodeError> for Failure<E> {
    fn from(error: DecodeError) -> Self {
        Failure::Code(error.into())
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        Failure::Read(error)
    }
}

/// The reads of a command cannot fail.
impl From<Failure<Infallible>> for i32 {
    fn from(Failure::Code(code): Failure<Infallible>) -> i32 {
        code
    }
}
