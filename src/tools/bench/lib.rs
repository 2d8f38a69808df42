//! `weir bench`: a load generator, and a backend for it.
//!
//! It exists because common generators cannot measure what matters for a balancer: they wait for a
//! response before they send the next request (so a stall hides the requests that it would have
//! delayed), connect from one address only (28,000 connections), or cannot hold a million
//! connections while only a few carry requests. Each thread has its own ring; threads only
//! synchronise at the start of each step.

mod events;
mod http3;
mod load;
mod options;
mod report;
mod response_reader;
mod schedule;
mod serve;

use std::io::{self, BufRead};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::json;
use weir_base::id::ListenerSlot;
use weir_cli::{Bench, BenchKind, BenchLoad, BenchServe, Exit, output, stderr};
use weir_host::listen;
use weir_link::ListenSocket;
use weir_planner::compile::OpenListener;
use weir_runtime::kick::Kick;
use weir_runtime::probe;
use weir_runtime::process::limits::raise_descriptors;
use weir_runtime::ring::RingDriver;

use crate::load::Loader;
use crate::options::RunOptions;
use crate::report::{Counts, Report};
use crate::serve::{BackendThread, Served};

/// Listen backlog of the built-in backend.
const BACKLOG: u32 = 65_535;

/// Response body size of a backend that runs in the generator's thread.
const BACKEND_BODY: usize = 64;

/// Timeout of the check whether the address is already in use.
const PROBE_PATIENCE: Duration = Duration::from_secs(1);

/// Maximum wait for an existing listener to disappear. It may belong to a process that has just
/// exited: the kernel frees its ring and listening sockets only a moment later.
const LEAVING_MAX: Duration = Duration::from_secs(1);

/// Interval between checks whether that listener is gone.
const LEAVING_STEP: Duration = Duration::from_millis(5);

/// Generates load, or runs the backend for it, as the command line requests.
#[must_use]
pub fn run(bench: &Bench) -> Exit {
    let lacks = probe::diagnose(&probe::facts());
    if !lacks.is_empty() {
        for lack in lacks {
            stderr::print_line(format_args!("weir bench: {lack}"));
        }
        return Exit::Machine;
    }
    // An error does no harm here: if there are too few descriptors, connection attempts fail and
    // report the reason.
    let _ = raise_descriptors();
    let options = match &bench.kind {
        BenchKind::Serve(serve) => return end(serve_until_stopped(serve)),
        BenchKind::Http3(http3) => return end(http3::generate(http3)),
        BenchKind::Http(http) => RunOptions::http(http),
        BenchKind::Tcp(tcp) => RunOptions::tcp(tcp),
    };
    match options {
        Ok(options) => end(generate(&options)),
        Err(problem) => {
            stderr::print_line(format_args!("weir bench: {problem}"));
            Exit::Usage
        }
    }
}

fn end(outcome: io::Result<()>) -> Exit {
    match outcome {
        Ok(()) => Exit::Ok,
        Err(error) => {
            stderr::print_line(format_args!("weir bench: {error}"));
            Exit::Start
        }
    }
}

/// Progress of a thread.
enum Step {
    Connected(u64),
    Ran,
}

/// The step that threads may proceed to: 0 to connect, 1 to run, 2 to close.
#[derive(Default)]
struct Gate(AtomicU8);

impl Gate {
    fn open(&self, step: u8) {
        self.0.store(step, Ordering::Release);
    }

    fn is_open(&self, step: u8) -> bool {
        self.0.load(Ordering::Acquire) >= step
    }
}

fn generate(options: &RunOptions) -> io::Result<()> {
    let load = &options.load;
    let gate = Arc::new(Gate::default());
    let (done, steps) = channel();
    let started = Instant::now();
    let listening = load.backend.map(listen_alone).transpose()?;
    let listener = listening.and_then(|mut sockets| sockets.pop());
    let echoes = options.kind == "tcp";
    let mut threads = Vec::new();
    for (index, orders) in options.orders.iter().enumerate() {
        let orders = orders.clone();
        let gate = Arc::clone(&gate);
        let done = done.clone();
        let listener = listener.as_ref().map(|socket| Arc::clone(&socket.fd));
        threads.push(spawn(index, &load.cpus, move || {
            let backend = listener.map(|fd| backend(fd, echoes)).transpose()?;
            let driver = RingDriver::new(Kick::new()?)?;
            load_by(Loader::new(driver, backend, orders, started), &gate, &done)
        })?);
    }
    drop(done);
    let connected = wait_for(&steps, threads.len());
    say_and_wait(load, &format!("ready {connected}"))?;
    gate.open(1);
    wait_for(&steps, threads.len());
    say_and_wait(load, "done")?;
    gate.open(2);
    let mut counts = Counts::default();
    for thread in threads {
        let of_thread = thread.join();
        counts.add(&of_thread.map_err(|_| io::Error::other("a thread panicked"))??);
    }
    report(options, counts)
}

/// Waits until all threads have finished a step or ended; returns the sum of their counts.
fn wait_for(steps: &Receiver<Step>, threads: usize) -> u64 {
    steps
        .iter()
        .take(threads)
        .map(|step| match step {
            Step::Connected(count) => count,
            Step::Ran => 0,
        })
        .sum()
}

/// With `--steps`, prints the current step and waits for a line or the end of input.
fn say_and_wait(load: &BenchLoad, word: &str) -> io::Result<()> {
    if load.steps {
        output::show(&format!("{word}\n"))?;
        io::stdin().lock().read_line(&mut String::new())?;
    }
    Ok(())
}

/// Creates the backend that runs in the generator's thread.
fn backend(listener: Arc<OwnedFd>, echoes: bool) -> io::Result<BackendThread<RingDriver>> {
    let response = (!echoes).then(|| serve::response(BACKEND_BODY));
    let driver = RingDriver::new(Kick::new()?)?;
    Ok(BackendThread::new(
        driver,
        listener,
        response,
        Arc::default(),
    ))
}

fn load_by(mut loader: Loader<RingDriver>, gate: &Gate, done: &Sender<Step>) -> io::Result<Counts> {
    loader.connect_all()?;
    // The receiver is gone only if the run has already ended.
    let _ = done.send(Step::Connected(loader.counts.established));
    loader.hold(|| gate.is_open(1))?;
    if loader.orders.duration > 0 {
        loader.run()?;
    }
    let _ = done.send(Step::Ran);
    loader.hold(|| gate.is_open(2))?;
    loader.close_all()?;
    Ok(std::mem::take(&mut loader.counts))
}

fn report(options: &RunOptions, counts: Counts) -> io::Result<()> {
    let load = &options.load;
    let report = Report {
        kind: options.kind,
        connections: load.connections,
        threads: load.threads,
        rate: load.rate,
        seconds: (load.duration - load.warmup).max(0.0),
        counts,
    };
    let json = report.json();
    if let Some(path) = &load.output {
        std::fs::write(path, format!("{json:#}\n"))?;
    }
    let text = if load.json {
        format!("{json}\n")
    } else {
        report.text()
    };
    output::show(&text)
}

/// Starts a thread, pinned to the next CPU in turn.
fn spawn<T: Send + 'static>(
    index: usize,
    cpus: &[usize],
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let cpu = cpus.get(index % cpus.len().max(1)).copied();
    std::thread::Builder::new()
        .name(format!("bench-{index}"))
        .spawn(move || {
            if let Some(id) = cpu {
                core_affinity::set_for_current(core_affinity::CoreId { id });
            }
            work()
        })
}

fn serve_until_stopped(serve: &BenchServe) -> io::Result<()> {
    let sockets = listen_on(serve.address, serve.threads)?;
    let address = sockets
        .first()
        .map_or(serve.address.into(), |socket| socket.address.clone());
    let served = Arc::new(Served::default());
    let response = (!serve.echo).then(|| serve::response(serve.body));
    let mut threads = Vec::new();
    for (index, socket) in sockets.into_iter().enumerate() {
        let served = Arc::clone(&served);
        let response = response.clone();
        threads.push(spawn(index, &serve.cpus, move || -> io::Result<()> {
            let driver = RingDriver::new(Kick::new()?)?;
            BackendThread::new(driver, socket.fd, response, served).run()
        })?);
    }
    output::show(&format!("listening on {address}\n"))?;
    wait_for_signal()?;
    served.ends.store(true, Ordering::Relaxed);
    for thread in threads {
        thread
            .join()
            .map_err(|_| io::Error::other("a thread panicked"))??;
    }
    let totals = json!({
        "accepted": served.accepted.load(Ordering::Relaxed),
        "open": served.open.load(Ordering::Relaxed),
        "requests": served.requests.load(Ordering::Relaxed),
        "bytes_received": served.received.load(Ordering::Relaxed),
    });
    output::show(&format!("{totals}\n"))
}

/// Listens on an address, unless another process does: the kernel would split the connections
/// between the two.
fn listen_alone(address: SocketAddr) -> io::Result<Vec<ListenSocket>> {
    let begin = Instant::now();
    while TcpStream::connect_timeout(&address, PROBE_PATIENCE).is_ok() {
        if begin.elapsed() > LEAVING_MAX {
            let problem =
                format!("--backend {address}: another process responds there; stop it first");
            return Err(io::Error::new(io::ErrorKind::AddrInUse, problem));
        }
        std::thread::sleep(LEAVING_STEP);
    }
    listen_on(address, 1)
}

fn listen_on(address: SocketAddr, threads: usize) -> io::Result<Vec<ListenSocket>> {
    let wanted = OpenListener {
        slot: ListenerSlot(0),
        address: address.into(),
        file: Default::default(),
        backlog: BACKLOG,
        share_port: false,
    };
    let opened = listen::open(wanted, "bench", threads, Vec::new());
    opened.map(|(sockets, _)| sockets).map_err(io::Error::other)
}

fn wait_for_signal() -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        Ok(())
    })
}
