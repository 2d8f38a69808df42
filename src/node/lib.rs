//! One process of weir: starts its parts in order, and reports why it cannot start.
//!
//! The order is: configuration, user, machine, CPUs, takeover, store, limits, access log, workers;
//! then this thread becomes the control thread until the end. All checks happen before the first
//! socket is opened, and report everything that is wrong at once. The control plane directs the
//! shutdown: workers drain, then the access log is flushed, then the process exits. A worker that
//! hangs cannot prevent the exit, because every wait for a thread has a time limit.

pub mod demo;
mod kubernetes;
mod logs;
mod surroundings;
mod user;

use std::hash::{BuildHasher, RandomState};
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::mpsc;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{EnvFilter, reload};
use weir_authentication::AuthService;
use weir_base::address::Address;
use weir_base::id::WorkerId;
use weir_cli::{ConfigCommand, Exit, Export, RunArgs, output, stderr};
use weir_config::{
    AdminSocket, Config, ConfigErrors, IoChoice, ListenerConfig, LogFormat, Workers,
};
use weir_control::certificates::{CertificateReader, directory_warnings, host_certificates};
use weir_control::discovery::{files, networks};
use weir_control::interfaces::export;
use weir_control::process::log_level;
use weir_control::process::signals::ControlSignal;
use weir_control::startup::bootstrap::{self, InitialConfig, InitialConfigError};
use weir_control::startup::setup::{ControlSetup, ExitOutcome, ReadyNode};
use weir_control::startup::{first_document, named_files};
use weir_control::upgrade::{self, HandedState, Launcher, TakeoverClaim, TakeoverError};
use weir_document::Split;
use weir_host::admin_paths;
use weir_host::config_file;
use weir_host::listen;
use weir_link::connection_dump::{DumpRequester, dump_channel};
use weir_link::control_side::ControlEnd;
use weir_link::link;
use weir_proxy::shared_pool::SharedPool;
use weir_proxy::{BufferSpace, WorkerSetup};
use weir_runtime::cpu::control_cpu;
use weir_runtime::cpu::cpus;
use weir_runtime::cpu::cpus::{Topology, WorkerPlacement};
use weir_runtime::driver::IoKind;
use weir_runtime::fs::buffer_files;
use weir_runtime::kick::Kick;
use weir_runtime::probe;
use weir_runtime::process::limits;
use weir_runtime::process::resource_usage::ResourceSampler;
use weir_runtime::process::user::{BindPrivilege, Permission};
use weir_telemetry::access_log::AccessLogSender;
use weir_telemetry::stats::WorkerStats;

mod in_process_cluster;

pub use in_process_cluster::show_several;

/// Overrides the level of `[log]`; a filter in the syntax of `tracing`.
const LOG_VARIABLE: &str = "WEIR_LOG";

/// Overrides `io` of the configuration, for tests and benchmarks.
const IO_VARIABLE: &str = "WEIR_IO";

/// Called once, when every worker serves.
pub type OnReady = Box<dyn FnOnce(ReadyNode)>;

/// Checks a configuration file and prints all of its errors. If `print` is set, also prints the
/// effective settings.
#[must_use]
pub fn check(file: &Path, print: bool) -> Exit {
    let read = config_file::read(file).and_then(|(split, config)| {
        config_file::reject_closed_routes(&config)?;
        Ok((split, config))
    });
    if let Err(errors) = &read
        && errors.are_unknown_names()
        && config_file::is_part(file)
    {
        for error in &errors.errors {
            stderr::print_line(format_args!("hint: {error}"));
        }
        let file = file.display();
        stderr::print_line(format_args!(
            "{file}: valid as a part of a configuration whose other files have these names"
        ));
        return Exit::Ok;
    }
    let Some((split, mut config)) = reported(file, read) else {
        return Exit::Config;
    };
    let mut problems = files_errors(&config);
    problems.extend(kubernetes::missing_feature(&config));
    problems.extend(named_files::errors(&config));
    problems.extend(CertificateReader::default().errors_in_directory(&config));
    if let Err(error) = user::account_to_assume(&config) {
        problems.push(format!("user: {error}"));
    }
    if !are_none(&problems) {
        return Exit::Config;
    }
    let expired = named_files::expired(&config).into_iter();
    let others = named_files::exposed(&config)
        .into_iter()
        .chain(named_files::without_ca(&config));
    for warning in expired.chain(others).chain(directory_warnings(&config)) {
        stderr::print_line(format_args!("warning: {warning}"));
    }
    let stateful = first_document::stateful_warning(&config);
    for warning in buffer_warning(&config).into_iter().chain(stateful) {
        stderr::print_line(format_args!("warning: {warning}"));
    }
    let seed_hint = first_document::seed_hint(&split.document, &config);
    for hint in weir_config::advice(&config).into_iter().chain(seed_hint) {
        stderr::print_line(format_args!("hint: {hint}"));
    }
    for line in host_certificates(&config, &tls_files(&config)) {
        stderr::print_line(format_args!("{line}"));
    }
    // The default path of the admin socket depends on the user and on systemd, so it is not in the
    // configuration.
    if let Some(admin) = &mut config.admin {
        let path = admin_paths::admin_socket_path(Some(admin));
        admin.unix = Some(path.map_or(AdminSocket::Off, AdminSocket::Path));
    }
    if print && let Err(error) = output::show(&config.to_toml_without_secrets()) {
        stderr::print_line(format_args!("cannot write: {error}"));
        return Exit::Start;
    }
    stderr::print_line(format_args!("{}: valid", file.display()));
    Exit::Ok
}

/// Reads the certificates and other TLS files of a configuration, as a node does when it starts.
#[must_use]
pub fn tls_files(config: &Config) -> weir_tls::TlsFiles {
    CertificateReader::default().read_now(config)
}

/// Returns a warning if bodies may need files, but the directory for them cannot be used.
fn buffer_warning(config: &Config) -> Option<String> {
    if !config.needs_buffer_files() {
        return None;
    }
    let directory = &config.buffer.directory;
    let error = Permission::Write.explain(buffer_files::check_directory(directory).err()?);
    Some(format!(
        "cannot create files in {}: {error}; set directory in [buffer], or files_max = \"0B\"",
        directory.display()
    ))
}

/// Prints the reference of all configuration keys.
#[must_use]
pub fn explain_config(config: &weir_cli::ConfigArgs) -> Exit {
    let text = match config.command {
        ConfigCommand::Reference => weir_config::reference(),
        ConfigCommand::Schema => weir_config::schema(),
    };
    match output::show(&text) {
        Ok(()) => Exit::Ok,
        Err(error) => {
            stderr::print_line(format_args!("cannot write: {error}"));
            Exit::Start
        }
    }
}

/// Prints the effective configuration as a file. `from_node` requests it from a running node.
#[must_use]
pub fn export(export: &Export, from_node: fn(&Export) -> io::Result<String>) -> Exit {
    let source = &export.source;
    let text = match (&source.config, &source.store) {
        (Some(file), _) => match load(file) {
            Some((split, config)) => export::from_file(split, &config, export.with_secrets),
            None => return Exit::Config,
        },
        (None, Some(store)) => export::from_store(store, export.with_secrets),
        (None, None) => from_node(export),
    };
    match text.and_then(|text| output::show(&text)) {
        Ok(()) => Exit::Ok,
        Err(error) => report_failure("export", &error, Exit::Start),
    }
}

/// Prints all errors and returns true if there are none.
fn are_none(errors: &[String]) -> bool {
    for error in errors {
        stderr::print_line(format_args!("error: {error}"));
    }
    errors.is_empty()
}

fn report_failure(what: &str, why: &dyn std::fmt::Display, exit: Exit) -> Exit {
    stderr::print_line(format_args!("weir cannot {what}: {why}"));
    exit
}

/// Returns all errors in the files of networks and backends.
fn files_errors(config: &Config) -> Vec<String> {
    let mut errors = networks::errors(config);
    for path in config.backends_files() {
        match files::read(&path).result {
            Ok(members) => {
                let clashes = config.clashes(&path, &members);
                errors.extend(clashes.iter().map(ToString::to_string));
            }
            Err(found) => errors.extend(found),
        }
    }
    errors
}

/// Serves with a configuration file until stopped; with `--takeover`, replaces another process.
#[must_use]
pub fn run(args: &RunArgs) -> Exit {
    begin(args.config.path(), args.takeover, None)
}

/// Serves with a configuration file until stopped, and calls `on_ready`; no other process can take
/// over from it.
#[must_use]
pub fn show(file: &Path, on_ready: OnReady) -> Exit {
    begin(file, false, Some(on_ready))
}

fn begin(file: &Path, takeover: bool, on_ready: Option<OnReady>) -> Exit {
    let has_no_dumps = limits::disable_core_dumps();
    let read = config_file::read(file);
    // A switch to another user confines only the threads that start after it.
    if !read.as_ref().is_ok_and(|(_, config)| config.user.is_some()) {
        stderr::never_wait();
    }
    let Some((split, config)) = reported(file, read) else {
        return Exit::Config;
    };
    start_log(&config.log);
    let certificates = CertificateReader::default();
    if !are_none(&start_errors(&config, &certificates)) {
        return Exit::Config;
    }
    warn_of_exposed_secrets(&config, has_no_dumps);
    if let Some(warning) = first_document::stateful_warning(&config) {
        tracing::warn!("{warning}");
    }
    surroundings::warn(&config);
    let bind_privilege = match user::switch(&config, file, &certificates) {
        Ok(privilege) => privilege,
        Err(error) => {
            stderr::print_line(format_args!("error: user: {error}"));
            return Exit::Config;
        }
    };
    stderr::never_wait();
    let io = match choose_io(config.io) {
        Ok(io) => io,
        Err(lacks) => {
            stderr::print_line(format_args!(
                "weir cannot run on this machine with io = \"io_uring\":\n{lacks}"
            ));
            return Exit::Machine;
        }
    };
    let cpus = match place_threads(&config) {
        Ok(cpus) => cpus,
        Err(error) => {
            stderr::print_line(format_args!("weir cannot run on this machine:\n{error}"));
            return Exit::Machine;
        }
    };
    if io == IoKind::IoUring {
        check_locked_memory(cpus.len());
    }
    let claim = match claim(&config, takeover) {
        Ok(claim) => claim,
        Err(error) => return report_failure("take over", &error, Exit::Takeover),
    };
    let alone = HandedState::default();
    let before = claim.as_ref().map(TakeoverClaim::state);
    let initial = match establish(split, &config, before.unwrap_or(&alone)) {
        Ok(initial) => initial,
        Err(error) => return not_established(file, &error, claim),
    };
    // The previous process may still have the certificates that the files had before.
    if claim.is_some() && !are_none(&certificates.errors_in_directory(&initial.config)) {
        return Exit::Config;
    }
    let (on_ready, _release) = match kubernetes::prepare(&config) {
        Ok(None) => (on_ready, None),
        Ok(Some((start, release))) => (Some(start), Some(release)),
        Err(error) => {
            stderr::print_line(format_args!("error: {error}"));
            return Exit::Config;
        }
    };
    // Its objects are copies of those that are served.
    drop(config);
    raise_descriptors(&initial.config);
    let setting = Setting {
        config_path: file.to_owned(),
        certificates,
        claim,
        bind_privilege,
        on_ready,
        orders: None,
    };
    match serve(initial, setting, &cpus, io) {
        Ok(outcome) => ended(&outcome),
        Err(error) => report_failure("start", &error, Exit::Start),
    }
}

/// Returns the errors that are known before another process is asked to hand over.
fn start_errors(config: &Config, certificates: &CertificateReader) -> Vec<String> {
    let mut errors = Vec::from_iter(kubernetes::missing_feature(config));
    // With a store the certificates of the file may not be in use.
    if config.store.is_none() {
        errors.extend(certificates.errors(config));
    }
    errors
}

fn warn_of_exposed_secrets(config: &Config, has_no_dumps: bool) {
    if !has_no_dumps {
        tracing::warn!(
            "the handler in /proc/sys/kernel/core_pattern gets core dumps with private keys: set \
             the size limit of core dumps to 1 (LimitCORE=1, ulimit -c 1); 0 does not prevent them"
        );
    }
    for warning in named_files::exposed(config) {
        tracing::warn!("{warning}");
    }
}

/// Requests the takeover of another process, if `takeover` is set. If no process responds, this one
/// starts normally, so that a supervisor can always pass `--takeover`. It is an error, however, if
/// another process that cannot be reached listens on the same addresses.
fn claim(config: &Config, takeover: bool) -> Result<Option<TakeoverClaim>, TakeoverError> {
    let upgrade = &config.upgrade;
    match upgrade::claim(upgrade.socket.as_deref(), takeover, upgrade.timeout) {
        Err(TakeoverError::Nobody(path, error)) => {
            let listeners = config.listeners.iter();
            let mut addresses = listeners
                .flat_map(|listener| &listener.addresses)
                .filter_map(Address::socket_addr);
            match addresses.find(|address| listen::is_shared(*address)) {
                Some(address) => Err(TakeoverError::Unreachable(path, address)),
                None => {
                    tracing::info!(
                        path = %path.display(),
                        %error,
                        "no running weir to take over from, starting normally"
                    );
                    Ok(None)
                }
            }
        }
        other => other,
    }
}

/// Reports why there is no initial configuration, also to the old process of an upgrade.
fn not_established(file: &Path, error: &InitialConfigError, claim: Option<TakeoverClaim>) -> Exit {
    stderr::print_line(format_args!("{}: {error}", file.display()));
    if let Some(claim) = claim {
        claim.give_up(&error.to_string());
        return Exit::Takeover;
    }
    exit_for_error(error)
}

fn exit_for_error(error: &InitialConfigError) -> Exit {
    match error {
        InitialConfigError::Emptied(_)
        | InitialConfigError::Keys(_)
        | InitialConfigError::Sealed(..)
        | InitialConfigError::Unusable(..) => Exit::Start,
        InitialConfigError::Certificates(_)
        | InitialConfigError::Empty(_)
        | InitialConfigError::Errors(_)
        | InitialConfigError::Runtime(_)
        | InitialConfigError::Moves(_)
        | InitialConfigError::Seed(_)
        | InitialConfigError::Strange(..) => Exit::Config,
    }
}

/// Loads the initial configuration from the file and the store.
fn establish(
    split: Split,
    config: &Config,
    before: &HandedState,
) -> Result<InitialConfig, InitialConfigError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| InitialConfigError::Runtime(error.to_string()))?;
    runtime.block_on(bootstrap::load_initial_config(split, config, before))
}

fn load(file: &Path) -> Option<(Split, Config)> {
    reported(file, config_file::read(file))
}

/// Prints all errors and warnings of a file; returns what was read, if it has no errors.
fn reported<T>(file: &Path, read: Result<(T, Config), ConfigErrors>) -> Option<(T, Config)> {
    match read {
        Ok((found, config)) => {
            for warning in &*config.warnings {
                stderr::print_line(format_args!("warning: {warning}"));
            }
            Some((found, config))
        }
        Err(errors) => {
            for error in &errors.errors {
                stderr::print_line(format_args!("error: {error}"));
            }
            let count = errors.errors.len() + errors.more;
            let end = if count == 1 { "" } else { "s" };
            stderr::print_line(format_args!("{}: {count} error{end}", file.display()));
            None
        }
    }
}

fn start_log(log: &weir_config::Log) {
    let directives = std::env::var(LOG_VARIABLE).ok();
    let rejected = directives
        .as_deref()
        .is_some_and(|directives| EnvFilter::try_new(directives).is_err());
    let level = match directives {
        Some(directives) if !rejected => directives,
        _ => log.level.name().to_owned(),
    };
    let builder = tracing_subscriber::fmt()
        .with_env_filter(log_filter(&level))
        .with_ansi(io::stderr().is_terminal())
        .with_writer(|| stderr::LogLines);
    // Fails for a second node in the same process (in tests), which then uses the log of the first.
    let started = match log.format {
        LogFormat::Json => {
            let builder = builder.json().flatten_event(true).with_filter_reloading();
            let switch = level_switch(builder.reload_handle());
            builder.try_init().map(|()| switch)
        }
        LogFormat::Text => {
            let builder = builder.with_target(false).with_filter_reloading();
            let switch = level_switch(builder.reload_handle());
            builder.try_init().map(|()| switch)
        }
    };
    if let Ok(switch) = started {
        log_level::install(level, switch);
    }
    if rejected {
        tracing::warn!(variable = LOG_VARIABLE, "invalid log filter ignored");
    }
}

fn level_switch<S: 'static>(filter: reload::Handle<EnvFilter, S>) -> log_level::ApplyLevel {
    // This fails only if the subscriber is gone, and it lives as long as the process.
    Box::new(move |level| drop(filter.reload(log_filter(level.name()))))
}

/// Builds a filter in which a level without a target applies only to weir's own crates. Libraries
/// log without a limit what any peer can cause, so they are silent unless a directive names them.
fn log_filter(directives: &str) -> EnvFilter {
    let scoped: Vec<String> = directives
        .split(',')
        .map(|directive| match directive.parse::<LevelFilter>() {
            Ok(level) if !directive.is_empty() => format!("weir={level}"),
            _ => directive.to_owned(),
        })
        .collect();
    EnvFilter::new(scoped.join(","))
}

/// Chooses the interface to the kernel. If the configuration demands io_uring and this machine
/// cannot provide it, the error lists everything that is missing.
fn choose_io(configured: IoChoice) -> Result<IoKind, String> {
    let choice = io_override().unwrap_or(configured);
    if choice == IoChoice::Epoll {
        tracing::info!(io = IoKind::Epoll.name(), "network I/O");
        return Ok(IoKind::Epoll);
    }
    let facts = probe::facts();
    let lacks = probe::diagnose(&facts);
    if lacks.is_empty() {
        tracing::info!(
            io = IoKind::IoUring.name(),
            kernel = facts.release,
            memlock = facts.memlock,
            "network I/O"
        );
        return Ok(IoKind::IoUring);
    }
    let strings: Vec<String> = lacks.iter().map(ToString::to_string).collect();
    match choice {
        IoChoice::IoUring => Err(format!("- {}", strings.join("\n- "))),
        IoChoice::Auto | IoChoice::Epoll => {
            tracing::warn!(
                io = IoKind::Epoll.name(),
                "using epoll, which takes more CPU, because io_uring is not available; \
                 io = \"epoll\" silences this: {}",
                strings.join("; ")
            );
            Ok(IoKind::Epoll)
        }
    }
}

fn io_override() -> Option<IoChoice> {
    let name = std::env::var(IO_VARIABLE).ok()?;
    let found = IoChoice::ALL.iter().find(|choice| choice.name() == name);
    if found.is_none() {
        tracing::warn!(
            variable = IO_VARIABLE,
            value = name,
            "unknown value ignored"
        );
    }
    found.copied()
}

/// Returns the CPUs of the workers, and moves this thread to `control_cpu`.
fn place_threads(config: &Config) -> Result<Vec<Option<usize>>, Box<dyn std::error::Error>> {
    let topology = Topology::read();
    let workers = wanted(&config.workers);
    let Some(cpu) = config.control_cpu else {
        return Ok(cpus::assign(&topology, &workers)?);
    };
    let cpus = cpus::choose_beside(&topology, &workers, cpu)?;
    control_cpu::pin(cpu).map_err(|error| format!("control_cpu: {error}"))?;
    tracing::info!("the control thread runs on CPU {cpu}");
    Ok(cpus.into_iter().map(Some).collect())
}

fn wanted(workers: &Workers) -> WorkerPlacement {
    match workers {
        Workers::Auto => WorkerPlacement::Auto,
        Workers::Cpus(cpus) => WorkerPlacement::List(cpus.clone()),
        Workers::Count(count) => WorkerPlacement::Count(*count),
    }
}

fn check_locked_memory(workers: usize) {
    let need = limits::memlock_needed(workers);
    if let Some(have) = limits::raise_memlock().filter(|have| *have < need) {
        tracing::warn!(
            have,
            need,
            "too little locked memory for {workers} workers, whose rings may fail to start; raise \
             LimitMEMLOCK= (systemd) or ulimit -l, or use fewer workers"
        );
    }
}

fn raise_descriptors(config: &Config) {
    let have = limits::raise_descriptors();
    // The default is more than most sites ever need.
    let default = ListenerConfig::default().connections_max;
    let connections = config
        .listeners
        .iter()
        // Flows take only the descriptors that are left.
        .filter(|listener| !listener.protocol.is_udp())
        .map(|listener| listener.connections_max)
        .filter(|max| *max != default)
        .map(u64::from)
        .sum();
    let need = limits::descriptors_needed(connections, config.overload.first_action_at());
    limits::reserve_descriptors(need, have);
    if have < need {
        tracing::warn!(
            have,
            need,
            "too few descriptors: [overload] sheds connections before connections_max is reached; \
             raise LimitNOFILE= (systemd) or ulimit -n, or lower connections_max"
        );
    } else {
        tracing::info!(have, need, "descriptors");
    }
}

/// The parameters of a start besides the configuration.
struct Setting {
    config_path: PathBuf,
    certificates: CertificateReader,
    claim: Option<TakeoverClaim>,
    bind_privilege: Option<BindPrivilege>,
    on_ready: Option<OnReady>,
    /// Control signals, if they do not come from process signals.
    orders: Option<mpsc::Receiver<ControlSignal>>,
}

/// Starts the threads and becomes the control thread.
fn serve(
    initial: InitialConfig,
    setting: Setting,
    cpus: &[Option<usize>],
    io: IoKind,
) -> io::Result<ExitOutcome> {
    let groups = &initial.config.groups;
    if let Some(privilege) = &setting.bind_privilege
        && !groups.iter().any(|group| group.connects_as_client())
    {
        privilege.give_up_raw_sockets()?;
    }
    let kick = Kick::new()?;
    let gauges = Arc::new(ResourceSampler::open());
    let logs = logs::start(&initial.config, cpus.len())?;
    let mut started = Started::new(AuthService::start()?);
    let busy_poll_micros = u64::from(initial.config.busy_poll_us);
    let buffer = &initial.config.buffer;
    let disk = buffer_files::spawn(buffer.directory.clone())?;
    let environment = WorkerEnvironment {
        io,
        busy_poll: (busy_poll_micros > 0).then(|| Duration::from_micros(busy_poll_micros)),
        traces: logs.traces,
        kick: &kick,
        gauges: &gauges,
        buffer_space: Arc::new(BufferSpace::new(buffer, disk)),
    };
    match &setting.bind_privilege {
        Some(privilege) => {
            privilege.without(|| started.spawn_all(cpus, logs.senders, &environment))?
        }
        None => started.spawn_all(cpus, logs.senders, &environment)?,
    }
    let pid = std::process::id();
    let pinned = Vec::from_iter(cpus.iter().flatten());
    tracing::info!(pid, workers = cpus.len(), cpus = ?pinned, "started");
    // An upgrade would start a second demonstration, or lack the objects from Kubernetes.
    let can_upgrade = setting.on_ready.is_none();
    let start_launcher = || match &setting.bind_privilege {
        Some(privilege) => privilege.without(Launcher::start),
        None => Launcher::start(),
    };
    let launcher = can_upgrade.then(start_launcher).transpose()?;
    let setup = ControlSetup {
        initial,
        config_path: setting.config_path,
        certificates: setting.certificates,
        ends: started.ends,
        kick,
        worker_stats: started.stats,
        gauges,
        dump_requesters: started.dump_requesters,
        access_log: Some(logs.handle),
        collecting: logs.collecting,
        claim: setting.claim,
        launcher,
        on_ready: setting.on_ready,
        signals: setting.orders.is_none(),
        orders: setting.orders,
    };
    let outcome = weir_control::startup::setup::run(
        setup,
        Box::new(weir_admin::open),
        setting.bind_privilege,
    )?;
    if matches!(outcome, ExitOutcome::Ended { .. } | ExitOutcome::Kept(_)) {
        for worker in started.workers {
            // Each worker has reported its end; joining lets it close its descriptors.
            let _ = worker.join();
        }
    }
    Ok(outcome)
}

/// The part of their setup that is the same for all workers.
struct WorkerEnvironment<'a> {
    io: IoKind,
    busy_poll: Option<Duration>,
    traces: Option<u32>,
    kick: &'a Kick,
    gauges: &'a Arc<ResourceSampler>,
    buffer_space: Arc<BufferSpace>,
}

/// The workers started so far, and their control-plane endpoints.
struct Started {
    workers: Vec<JoinHandle<()>>,
    ends: Vec<ControlEnd>,
    dump_requesters: Vec<DumpRequester>,
    stats: Vec<Arc<WorkerStats>>,
    shared_pool: Arc<SharedPool>,
    inboxes: Arc<weir_proxy::ClientInboxes>,
    authenticator: Arc<AuthService>,
}

impl Started {
    fn new(authenticator: AuthService) -> Started {
        Started {
            workers: Vec::new(),
            ends: Vec::new(),
            dump_requesters: Vec::new(),
            stats: Vec::new(),
            shared_pool: Arc::default(),
            inboxes: Arc::default(),
            authenticator: Arc::new(authenticator),
        }
    }

    fn spawn_all(
        &mut self,
        cpus: &[Option<usize>],
        access_logs: Vec<AccessLogSender>,
        environment: &WorkerEnvironment<'_>,
    ) -> io::Result<()> {
        for ((worker, cpu), log) in (0_u16..).map(WorkerId).zip(cpus).zip(access_logs) {
            self.spawn(worker, *cpu, log, environment)?;
        }
        Ok(())
    }

    fn spawn(
        &mut self,
        worker: WorkerId,
        cpu: Option<usize>,
        access_log: AccessLogSender,
        environment: &WorkerEnvironment<'_>,
    ) -> io::Result<()> {
        let (control_end, worker_end) = link(environment.kick)?;
        let stats = Arc::new(WorkerStats::default());
        let (requester, dump_responder) = dump_channel(&worker_end.kicked);
        let worker = weir_proxy::spawn(WorkerSetup {
            worker,
            cpu,
            link: worker_end,
            dump_responder,
            access_log: Some(access_log),
            traces: environment.traces,
            io: environment.io,
            busy_poll: environment.busy_poll,
            gauges: Arc::clone(environment.gauges),
            stats: Arc::clone(&stats),
            shared_pool: Arc::clone(&self.shared_pool),
            inboxes: Arc::clone(&self.inboxes),
            buffer_space: Arc::clone(&environment.buffer_space),
            authenticator: Arc::clone(&self.authenticator) as _,
            seed: RandomState::new().hash_one(worker.0),
        })?;
        self.workers.push(worker);
        self.ends.push(control_end);
        self.dump_requesters.push(requester);
        self.stats.push(stats);
        Ok(())
    }
}

fn ended(outcome: &ExitOutcome) -> Exit {
    match outcome {
        ExitOutcome::Ended { .. } => Exit::Ok,
        ExitOutcome::Kept(_) => Exit::Takeover,
        ExitOutcome::Died(_) | ExitOutcome::Stuck(_) => Exit::Worker,
    }
}
