//! What the demo needs around its nodes: a directory, ports, and threads for backends, clients and
//! the story.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Signal, getpid, kill_process};
use strum::{IntoStaticStr, VariantArray};
use tokio::net::TcpSocket;
use tokio::runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use weir_cli::stderr;
use weir_control::startup::setup::ReadyNode;
use weir_runtime::clock::unix_time;
use weir_runtime::fs::files::replace_secret;
use weir_tls::self_signed_until;

use super::backends::{self, DemoBackend};
use super::shell::DemoShell;
use super::traffic::DemoTraffic;

/// The name of the access log, and the size at which it is emptied.
pub(super) const ACCESS_LOG: &str = "access.log";
const ACCESS_LOG_BYTES_MAX: u64 = 8 << 20;

/// Interval at which the files of incidents are looked for.
const LOOK_EVERY: Duration = Duration::from_millis(250);

const CERTIFICATE_LIFE: Duration = Duration::from_secs(90 * 24 * 3600);

/// Something that goes wrong as long as a file of its name exists, so that the user can start and
/// end it in the same way as the story.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum StagedIncident {
    /// One backend responds slowly.
    Sick,
    /// One tenant sends more requests than its group can serve.
    Flood,
    /// One shard key gets many requests.
    Hot,
}

impl StagedIncident {
    pub(super) fn file_name(self) -> &'static str {
        self.into()
    }
}

/// The shared state that controls the threads of the demo.
#[derive(Default)]
pub(super) struct StageState {
    incidents: [AtomicBool; StagedIncident::VARIANTS.len()],
    is_ending: AtomicBool,
}

impl StageState {
    pub(super) fn has(&self, incident: StagedIncident) -> bool {
        self.incidents[incident as usize].load(Ordering::Relaxed)
    }

    pub(super) fn is_ending(&self) -> bool {
        self.is_ending.load(Ordering::Relaxed)
    }

    fn end(&self) {
        self.is_ending.store(true, Ordering::Relaxed);
    }
}

pub(super) struct Stage {
    directory: PathBuf,
    reserved: Vec<TcpSocket>,
    /// Runs backends and clients, on a thread that ends with the process.
    runtime: runtime::Handle,
    backends: Vec<DemoBackend>,
    state: Arc<StageState>,
    story: Mutex<Option<JoinHandle<()>>>,
}

impl Stage {
    /// Creates the directory with a certificate and a link to this binary, and starts the backends.
    pub(super) fn open() -> io::Result<Stage> {
        let state = Arc::new(StageState::default());
        // First, so that no signal ends the process between here and the start of the node.
        let runtime = start_runtime(Arc::clone(&state))?;
        // Creation fails if the name exists, so an attacker cannot prepare the directory.
        let name = format!("weir-demo-{}", std::process::id());
        let directory = std::path::absolute(std::env::temp_dir().join(name))?;
        fs::DirBuilder::new().mode(0o700).create(&directory)?;
        let mut stage = Stage {
            directory,
            reserved: Vec::new(),
            runtime,
            backends: Vec::new(),
            state,
            story: Mutex::default(),
        };
        symlink(std::env::current_exe()?, stage.path("weir"))?;
        let until = unix_time() + CERTIFICATE_LIFE;
        let (certificate, key) =
            self_signed_until(&["localhost", "127.0.0.1"], until).map_err(io::Error::other)?;
        replace_secret(&stage.path("demo.pem"), certificate + &key)?;
        stage.backends = backends::start(&stage.runtime, &stage.state)?;
        let files = follow_files(stage.directory.clone(), Arc::clone(&stage.state));
        stage.runtime.spawn(files);
        Ok(stage)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Returns the path of the admin socket of a node.
    pub(super) fn socket(&self, node: &str) -> PathBuf {
        self.path(&format!("{node}.sock"))
    }

    pub(super) fn backends(&self) -> &[DemoBackend] {
        &self.backends
    }

    /// Returns a shell whose `weir` commands go to a node.
    pub(super) fn shell(&self, node: &str) -> DemoShell {
        let state = Arc::clone(&self.state);
        DemoShell::new(self.directory.clone(), self.socket(node), state)
    }

    /// Reserves a free port for the proxy, whose configuration must name it in advance.
    ///
    /// The kernel gives no one else the port of a bound socket. Because this socket never listens
    /// and has `SO_REUSEADDR`, the proxy can still bind the address.
    pub(super) fn reserve_port(&mut self) -> io::Result<SocketAddr> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?;
        self.reserved.push(socket);
        Ok(address)
    }

    /// Starts the clients of a node's first listener; returns `None` if the demo is ending.
    pub(super) fn start_traffic(&self, ready: &ReadyNode) -> Option<Arc<DemoTraffic>> {
        if self.state.is_ending() {
            // The signal may have come before the node listened for it.
            let _ = kill_process(getpid(), Signal::TERM);
            return None;
        }
        let proxy = ready.listeners.first()?.1.socket_addr()?;
        Some(DemoTraffic::start(&self.runtime, proxy, &self.state))
    }

    pub(super) fn spawn_story(&self, story: impl FnOnce() + Send + 'static) {
        match thread::Builder::new()
            .name("demo-story".into())
            .spawn(story)
        {
            Ok(thread) => *self.story.lock() = Some(thread),
            Err(error) => stderr::print_line(format_args!("the story cannot start: {error}")),
        }
    }

    /// Ends the story with its commands, and removes the directory.
    pub(super) fn close(&self) {
        self.state.end();
        let mut story = self.story.lock();
        if let Some(thread) = story.take() {
            let _ = thread.join();
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        self.close();
    }
}

/// Starts the thread of backends and clients. It also notes the signals that end the node, so that
/// the story does not take the shutdown for a failure.
fn start_runtime(state: Arc<StageState>) -> io::Result<runtime::Handle> {
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let handle = runtime.handle().clone();
    let _context = handle.enter();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    thread::Builder::new()
        .name("demo-traffic".into())
        .spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
                state.end();
                // The backends serve on while the node drains.
                std::future::pending::<()>().await;
            });
        })?;
    Ok(handle.clone())
}

/// Starts and ends incidents as their files come and go, and keeps the access log small.
async fn follow_files(directory: PathBuf, state: Arc<StageState>) {
    let log = directory.join(ACCESS_LOG);
    loop {
        for &incident in StagedIncident::VARIANTS {
            let exists = directory.join(incident.file_name()).exists();
            state.incidents[incident as usize].store(exists, Ordering::Relaxed);
        }
        if fs::metadata(&log).is_ok_and(|file| file.len() > ACCESS_LOG_BYTES_MAX) {
            let _ = fs::File::options().write(true).truncate(true).open(&log);
        }
        sleep(LOOK_EVERY).await;
    }
}
