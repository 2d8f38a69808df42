//! Waking a thread that sleeps in the kernel, by a shared eventfd.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::task::Wake;

use rustix::event::{EventfdFlags, eventfd};

/// A shared eventfd.
#[derive(Clone)]
pub struct Kick(Arc<OwnedFd>);

impl Kick {
    /// Creates a non-blocking eventfd.
    ///
    /// # Errors
    /// When the process is out of descriptors.
    pub fn new() -> io::Result<Kick> {
        let fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Kick(Arc::new(fd)))
    }

    /// Wakes the waiting thread. The write fails only if the counter is full. Then a wake-up is
    /// pending anyway.
    pub fn kick(&self) {
        let _ = rustix::io::write(&*self.0, &1_u64.to_ne_bytes());
    }

    /// Clears all kicks so far.
    pub fn clear(&self) {
        let _ = rustix::io::read(&*self.0, &mut [0_u8; 8]);
    }
}

/// Takes the eventfd of a thread in another process.
impl From<OwnedFd> for Kick {
    fn from(fd: OwnedFd) -> Kick {
        Kick(Arc::new(fd))
    }
}

impl Wake for Kick {
    fn wake(self: Arc<Self>) {
        self.kick();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.kick();
    }
}

impl AsFd for Kick {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for Kick {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}
