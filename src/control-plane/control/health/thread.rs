//! The thread that checks backends and measures their traffic.
//!
//! Ten thousand backends need thousands of connections a second, and several times a second a walk
//! over all backends, which takes milliseconds. On the control thread, this would delay every
//! change and every request to the API.

use std::io;
use std::thread;

use tokio::runtime::{Builder, EnterGuard, Handle};
use tokio::sync::oneshot;

/// Maximum number of threads that parse metrics pages of backends.
const PARSERS_MAX: usize = 2;

/// The running thread, which ends when this handle is dropped.
pub(crate) struct HealthThread {
    runtime: Handle,
    _running: oneshot::Sender<()>,
}

impl HealthThread {
    /// Starts the thread, with the priority of the calling one.
    ///
    /// # Errors
    /// If the process is out of threads or descriptors.
    pub(crate) fn start() -> io::Result<HealthThread> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(PARSERS_MAX)
            .thread_name("weir-health-io")
            .build()?;
        let handle = runtime.handle().clone();
        let (running, stopped) = oneshot::channel::<()>();
        let thread = thread::Builder::new().name("weir-health".to_owned());
        thread.spawn(move || {
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        Ok(HealthThread {
            runtime: handle,
            _running: running,
        })
    }

    /// Tasks that are spawned while the guard exists run on this thread.
    pub(crate) fn enter(&self) -> EnterGuard<'_> {
        self.runtime.enter()
    }
}
