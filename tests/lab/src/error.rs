//! The error type of the lab.

use std::fmt;

/// An error message with the whole chain of causes. Every [`std::error::Error`] converts into it
/// with `?`.
///
/// It does not implement `std::error::Error` itself, because that would conflict with the general
/// conversion.
pub struct Error {
    message: String,
}

/// The result type of the lab and its tests.
pub type Result<T = (), E = Error> = std::result::Result<T, E>;

/// Adds context to an error.
pub trait Context<T> {
    /// Prefixes the error with the `operation` that failed.
    fn context(self, operation: impl fmt::Display) -> Result<T>;
}

/// Returns early with a formatted [`Error`](crate::Error).
#[macro_export]
macro_rules! fail {
    ($($text:tt)*) => { return Err($crate::Error::new(format!($($text)*))) };
}

// === impl Error ===

impl Error {
    /// Creates an error with this message.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into() }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl<E: std::error::Error> From<E> for Error {
    fn from(error: E) -> Self {
        let mut message = error.to_string();
        let mut cause = error.source();
        while let Some(next) = cause {
            let text = next.to_string();
            // Many errors already quote their cause.
            if !message.contains(&text) {
                message.push_str(": ");
                message.push_str(&text);
            }
            cause = next.source();
        }
        Self { message }
    }
}

// === impl Context ===

impl<T, E: Into<Error>> Context<T> for std::result::Result<T, E> {
    fn context(self, operation: impl fmt::Display) -> Result<T> {
        self.map_err(|error| Error::new(format!("{operation}: {}", error.into())))
    }
}

impl<T> Context<T> for Option<T> {
    fn context(self, operation: impl fmt::Display) -> Result<T> {
        self.ok_or_else(|| Error::new(operation.to_string()))
    }
}
