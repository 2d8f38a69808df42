//! Starts tasks on the current tokio runtime.
//!
//! tokio compiles its whole task machinery for each type of future or closure, and proves dozens of
//! times that the type is `Send`. These functions box the task first, so that this happens once for
//! each type of result.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Like [`tokio::spawn`].
#[track_caller]
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(task) as Pin<Box<dyn Future<Output = T> + Send>>)
}

/// Like [`tokio::task::spawn_blocking`].
#[track_caller]
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    tokio::task::spawn_blocking(Box::new(work) as Box<dyn FnOnce() -> T + Send>)
}
