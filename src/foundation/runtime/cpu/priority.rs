#![allow(unsafe_code)]
//! Scheduling priority of threads that must not delay workers.

use std::io;

/// Nice value of the control thread and the threads it starts: they get a lower weight when CPU is
/// short, never preempt a running thread, and are preempted by one that wakes.
const NICE: i32 = 5;

/// Nice value of threads without urgent work. Linux lets a waking worker preempt such a thread only
/// while the worker has not had more than its share of the CPU; otherwise the worker waits for the
/// next tick, 4 ms on many kernels. A worker that has just preempted the thread is above its share
/// until the thread has caught up. With this value, catching up takes a ninth of the CPU time that
/// it takes with [`NICE`]. The thread still gets a thirtieth of a CPU that a worker wants entirely.
const NICE_PATIENT: i32 = 15;

/// Time slice of threads with lowered priority, the longest that Linux allows. Threads with a
/// shorter slice (all others, by default) preempt them before it ends. Has no effect before Linux
/// 6.12.
const SLICE_NANOS: u64 = 100_000_000;

/// Lowers the priority of the calling thread below that of workers. Changing a large table is
/// milliseconds of work, which would delay the requests of a worker on the same CPU. The thread
/// keeps a share of the CPU, so that health checks and changes continue while all CPUs are busy.
///
/// # Errors
/// When the kernel rejects the call; nothing but latency depends on it.
pub fn lower_priority() -> io::Result<()> {
    be_nice(NICE)
}

/// Lowers the priority of the calling thread further and permanently. For tens of milliseconds of
/// work that may take seconds when CPU is short.
///
/// # Errors
/// As [`lower_priority`].
pub fn lower_priority_further() -> io::Result<()> {
    be_nice(NICE_PATIENT)
}

fn be_nice(nice: i32) -> io::Result<()> {
    // SAFETY: all fields are integers, for which zero is a value.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    attributes.size = u32::try_from(size_of::<libc::sched_attr>()).unwrap_or(0);
    attributes.sched_policy = libc::SCHED_BATCH.cast_unsigned();
    // A higher nice value set from outside is kept, because lowering it needs a privilege.
    attributes.sched_nice = nice.max(rustix::process::getpriority_process(None)?);
    attributes.sched_runtime = SLICE_NANOS;
    // SAFETY: the kernel reads `size` bytes of the struct, which lives through the call; thread 0
    // is the calling thread.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the nice value of the calling thread as reported by the kernel.
    fn nice() -> i32 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        let (_, fields) = stat.rsplit_once(')').unwrap();
        fields.split_whitespace().nth(16).unwrap().parse().unwrap()
    }

    #[test]
    fn only_the_calling_thread_and_its_children_get_a_lower_priority() {
        let before = nice();
        let (own, patient) = std::thread::spawn(|| {
            lower_priority().unwrap();
            let child = std::thread::spawn(nice).join().unwrap();
            lower_priority_further().unwrap();
            (child, nice())
        })
        .join()
        .unwrap();
        assert_eq!(own, NICE.max(before));
        assert_eq!(patient, NICE_PATIENT.max(before));
        assert_eq!(nice(), before);
    }
}
