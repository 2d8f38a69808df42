//! Several nodes in one process that share a store in memory, for `weir demo`. Each node has its
//! own control thread and one worker. Apart from that it runs like `weir run`: the nodes gossip
//! over the loopback interface as separate processes would. Process signals are forwarded to all
//! nodes.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc as queue;
use weir_cli::{Exit, stderr};
use weir_control::certificates::CertificateReader;
use weir_control::process::signals::ControlSignal;
use weir_control::startup::bootstrap::{self, InitialConfig};
use weir_control::startup::setup::ReadyNode;
use weir_document::Split;
use weir_runtime::cpu::cpus;
use weir_runtime::cpu::cpus::Topology;
use weir_runtime::driver::IoKind;
use weir_store::SharedMemoryStore;

use super::{
    Setting, choose_io, ended, load, raise_descriptors, report_failure, serve, start_log, wanted,
};

/// Capacity of a node's signal queue.
const ORDERS_MAX: usize = 8;

/// A running node.
struct RunningNode {
    thread: JoinHandle<Exit>,
    orders: queue::Sender<ControlSignal>,
}

/// The parameters of a node's thread.
struct Begin {
    initial: InitialConfig,
    file: PathBuf,
    orders: queue::Receiver<ControlSignal>,
    cpu: Option<usize>,
    io: IoKind,
    /// Dropped when the node has ended.
    _lives: queue::Sender<()>,
}

/// Serves with these configuration files until stopped, and calls `on_ready` when all nodes serve.
#[must_use]
pub fn show_several(files: &[PathBuf], on_ready: impl FnOnce(Vec<ReadyNode>)) -> Exit {
    stderr::never_wait();
    let (ready, readies) = mpsc::channel();
    let (lives, all_ended) = queue::channel(1);
    let nodes = match start(files, &ready, &lives) {
        Ok(nodes) => nodes,
        Err(exit) => return exit,
    };
    drop((ready, lives));
    // A node that cannot start drops its sender without sending.
    let readies: Vec<ReadyNode> = readies.iter().take(nodes.len()).collect();
    let begin = || {
        if readies.len() == nodes.len() {
            on_ready(readies);
        } else {
            signal_all(&nodes, ControlSignal::Stop);
        }
    };
    if let Err(error) = relay_orders(&nodes, all_ended, begin) {
        stderr::print_line(format_args!("weir cannot receive signals: {error}"));
        signal_all(&nodes, ControlSignal::Stop);
    }
    let exits = nodes
        .into_iter()
        .map(|node| node.thread.join())
        .map(|exit| exit.unwrap_or(Exit::Worker));
    let failed = exits.filter(|exit| *exit != Exit::Ok).last();
    failed.unwrap_or(Exit::Ok)
}

fn start(
    files: &[PathBuf],
    ready: &mpsc::Sender<ReadyNode>,
    lives: &queue::Sender<()>,
) -> Result<Vec<RunningNode>, Exit> {
    let store = SharedMemoryStore::default();
    let mut nodes = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let (split, config) = load(file).ok_or(Exit::Config)?;
        if index == 0 {
            start_log(&config.log);
            raise_descriptors(&config);
        }
        let io = choose_io(config.io)
            .map_err(|lacks| report_failure("run on this machine", &lacks, Exit::Machine))?;
        let cpus = cpus::assign(&Topology::read(), &wanted(&config.workers))
            .map_err(|error| report_failure("run on this machine", &error, Exit::Machine))?;
        let initial = establish(split, &config, &store)
            .map_err(|error| report_failure("start", &error, Exit::Start))?;
        let (orders, waiting) = queue::channel(ORDERS_MAX);
        let ready = ready.clone();
        let begin = Begin {
            initial,
            file: file.clone(),
            orders: waiting,
            cpu: cpus[index % cpus.len()],
            io,
            _lives: lives.clone(),
        };
        let thread = std::thread::Builder::new()
            .name(format!("weir-node-{}", index + 1))
            .spawn(move || begin.run(ready))
            .map_err(|error| report_failure("start", &error, Exit::Start))?;
        nodes.push(RunningNode { thread, orders });
    }
    Ok(nodes)
}

impl Begin {
    fn run(self, ready: mpsc::Sender<ReadyNode>) -> Exit {
        let setting = Setting {
            on_ready: Some(Box::new(move |now| {
                // The receiver may have given up waiting for all nodes.
                let _ = ready.send(now);
            })),
            config_path: self.file,
            certificates: CertificateReader::default(),
            claim: None,
            bind_privilege: None,
            orders: Some(self.orders),
        };
        match serve(self.initial, setting, &[self.cpu], self.io) {
            Ok(outcome) => ended(&outcome),
            Err(error) => report_failure("start", &error, Exit::Start),
        }
    }
}

fn establish(
    split: Split,
    config: &weir_config::Config,
    store: &SharedMemoryStore,
) -> io::Result<InitialConfig> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let store = Arc::new(store.clone());
    runtime
        .block_on(bootstrap::load_initial_config_from(split, config, store))
        .map_err(io::Error::other)
}

/// Forwards signals until every node has ended. Calls `begin` once no signal can be missed.
fn relay_orders(
    nodes: &[RunningNode],
    mut all_ended: queue::Receiver<()>,
    begin: impl FnOnce(),
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut hangup = signal(SignalKind::hangup())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        begin();
        loop {
            let order = tokio::select! {
                _ = hangup.recv() => ControlSignal::Reload,
                _ = interrupt.recv() => ControlSignal::Stop,
                _ = terminate.recv() => ControlSignal::Drain,
                // Nothing is ever sent: this completes when the last sender is dropped.
                _ = all_ended.recv() => return Ok(()),
            };
            signal_all(nodes, order);
        }
    })
}

fn signal_all(nodes: &[RunningNode], order: ControlSignal) {
    for node in nodes {
        // A node that has ended takes no signals.
        let _ = node.orders.try_send(order);
    }
}
