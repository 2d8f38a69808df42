//! The thread of a worker, pinned to a CPU.
//!
//! With io_uring it is a glommio executor that hosts the worker's own loop. Without io_uring it is
//! a plain thread, because glommio creates rings of its own.
//!
//! glommio owns the thread and its pinning; the data plane is one long-lived task that blocks in
//! its *own* ring and never yields. The reason is glommio's preempt timer: if it has fired by the
//! time glommio looks for a task to run, which happens to a thread that waited for its CPU, glommio
//! runs nothing, concludes that there is nothing to run, and sleeps in a ring without a timeout,
//! for ever. On a CPU shared by fifty processes one worker of six was lost that way within a
//! minute.
//!
//! Nothing else runs in the executor, so it has no I/O memory and a shallow ring. `core_affinity`
//! pins the thread where `Placement::Fixed` cannot read the topology.

use std::io;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;

use glommio::{LocalExecutorBuilder, Placement};

use crate::driver::IoKind;

/// Interval of glommio's preempt timer. It must never fire, because the worker is the executor's
/// only task.
const PREEMPT: Duration = Duration::from_secs(100 * 24 * 3600);

/// Number of entries of glommio's own ring, which is used for timers only.
const RING_DEPTH: usize = 32;

/// Starts a thread, pins it to `cpu` and runs `make()` on it, then calls [`EventLoop::tick`] of the
/// result until that returns false.
///
/// # Errors
/// When the thread cannot be started.
pub fn spawn<T: EventLoop>(
    name: &str,
    cpu: Option<usize>,
    io: IoKind,
    make: impl FnOnce() -> Option<T> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(move || match io {
        IoKind::Epoll => {
            pin(cpu);
            run(make);
        }
        IoKind::IoUring => host(cpu, make),
    })
}

/// An event loop that blocks in the kernel by itself.
pub trait EventLoop {
    /// Runs one iteration: waits once and handles the events; returns false to end the loop.
    fn tick(&mut self) -> bool;
}

fn host<T: EventLoop>(cpu: Option<usize>, make: impl FnOnce() -> Option<T>) {
    let placement = match cpu {
        Some(cpu) if topology_readable() => Placement::Fixed(cpu),
        _ => {
            pin(cpu);
            Placement::Unbound
        }
    };
    let made = LocalExecutorBuilder::new(placement)
        .io_memory(0)
        .ring_depth(RING_DEPTH)
        .preempt_timer(PREEMPT)
        .make();
    match made {
        // Never yields: the executor has nothing else to run.
        Ok(executor) => executor.run(async { run(make) }),
        Err(error) => tracing::error!(%error, "cannot create the glommio executor"),
    }
}

fn pin(cpu: Option<usize>) {
    if let Some(id) = cpu {
        core_affinity::set_for_current(core_affinity::CoreId { id });
    }
}

/// Runs a worker to its end.
fn run<T: EventLoop>(make: impl FnOnce() -> Option<T>) {
    let Some(mut worker) = make() else { return };
    while worker.tick() {}
}

fn topology_readable() -> bool {
    Path::new("/sys/devices/system/cpu/online").exists()
        && Path::new("/sys/devices/system/cpu/cpu0/topology/core_id").exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Slow(u32);

    impl EventLoop for Slow {
        fn tick(&mut self) -> bool {
            self.0 -= 1;
            std::thread::sleep(Duration::from_millis(20));
            self.0 > 0
        }
    }

    #[test]
    fn worker_runs_to_its_end_with_and_without_a_pinned_cpu() {
        for io in [IoKind::Epoll, IoKind::IoUring] {
            for cpu in [None, Some(0)] {
                let thread = spawn("test", cpu, io, || Some(Slow(10))).expect("a thread");
                thread.join().expect("no panic");
            }
        }
    }
}
