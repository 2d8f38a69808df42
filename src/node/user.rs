//! Applies the key `user` at the start, and warns about what the user cannot do later.

use std::io;
use std::path::{Path, PathBuf};

use weir_config::{Config, LogDestination, SiteAccessLog};
use weir_control::certificates::CertificateReader;
use weir_host::admin_paths;
use weir_runtime::process::user;
use weir_runtime::process::user::{BindPrivilege, Permission, UserAccount};

/// The directories that the systemd unit creates for weir.
const OWN_DIRECTORIES: [&str; 3] = [admin_paths::SYSTEM, "/var/lib/weir", "/var/log/weir"];

/// Returns the account that this process has to switch to, if any. Only root can switch.
///
/// # Errors
/// If the user or the group is unknown.
pub(super) fn account_to_assume(config: &Config) -> io::Result<Option<UserAccount>> {
    if !user::is_root() {
        return Ok(None);
    }
    let Some(name) = config.user.as_deref() else {
        return Ok(None);
    };
    let account = UserAccount::look_up(name)?;
    Ok(Some(account).filter(|account| !account.is_current()))
}

/// Switches to the configured user, if there is one. `file` is the configuration file.
///
/// # Errors
/// If the user is unknown or cannot reach the certificates, or a system call fails.
pub(super) fn switch(
    config: &Config,
    file: &Path,
    certificates: &CertificateReader,
) -> io::Result<Option<BindPrivilege>> {
    let Some(account) = account_to_assume(config)? else {
        warn_of_current_user(config);
        if user::is_root() {
            warn_of_admin_socket(
                config,
                admin_paths::admin_socket_path(config.admin.as_ref()),
            );
        }
        return Ok(None);
    };
    // The reader keeps what root has read. Errors in the directory are logged later.
    let _ = certificates.errors_in_directory(config);
    let written = written_paths(config);
    if written
        .iter()
        .any(|path| path.starts_with(admin_paths::SYSTEM))
        && admin_paths::owner_of_system_directory().is_some_and(|owner| owner != account.id())
    {
        admin_paths::remove_abandoned_directory(Path::new(admin_paths::SYSTEM));
    }
    let expected = admin_paths::admin_socket_path(config.admin.as_ref());
    for directory in OWN_DIRECTORIES {
        if written.iter().any(|path| path.starts_with(directory))
            && let Err(error) = account.create_directory(Path::new(directory))
        {
            tracing::warn!("cannot create {directory}: {error}");
        }
    }
    let privilege = account.assume().map_err(|error| {
        let text = format!("cannot switch to it: {error}; root needs CAP_SETUID and CAP_SETGID");
        io::Error::new(error.kind(), text)
    })?;
    tracing::info!("running as user {}", user::name());
    warn_of_admin_socket(config, expected);
    // A node would start without these, and serve self-signed certificates in place of its own.
    let directory = config.tls.certificate_directory.as_ref();
    for path in directory.into_iter().chain(acme_storage(config)) {
        if let Some(error) = denied(path, Permission::Read) {
            return Err(io::Error::other(error));
        }
    }
    warn_of_missing_permissions(config, file);
    Ok(Some(privilege))
}

fn warn_of_current_user(config: &Config) {
    match config.user.as_deref() {
        None if user::is_root() => tracing::warn!(
            "running as root; set user = \"weir\" at the top of the configuration, or start weir \
             with its systemd unit, weir.service (user = \"root\" silences this)"
        ),
        Some(name) if !UserAccount::look_up(name).is_ok_and(UserAccount::is_current) => {
            let current = user::name();
            tracing::warn!("user = {name:?} is ignored: weir runs as {current}, and is not root");
        }
        _ => {}
    }
}

/// Warns if `weir ctl`, run by root, looks for this node at `expected` and may find something else.
fn warn_of_admin_socket(config: &Config, expected: Option<PathBuf>) {
    let system = admin_paths::SYSTEM;
    let socket = admin_paths::admin_socket_path(config.admin.as_ref());
    let Some((socket, expected)) = socket.zip(expected) else {
        return;
    };
    if socket != expected {
        tracing::warn!(
            "user {} cannot write to {system}; weir ctl finds this node with --admin {}",
            user::name(),
            socket.display()
        );
    } else if user::is_root()
        && socket.starts_with(system)
        && let Some(owner) = admin_paths::owner_of_system_directory().filter(|owner| *owner != 0)
    {
        tracing::warn!(
            "{system} belongs to user {owner}, who can replace the admin socket and pose as this \
             node; remove the directory, or set [admin] unix"
        );
    }
}

/// Returns the paths at which a node with this configuration creates files.
fn written_paths(config: &Config) -> Vec<PathBuf> {
    let admin = config.admin.as_ref();
    let mut paths = Vec::from_iter(admin_paths::admin_socket_path(admin));
    if admin.is_some_and(|admin| admin.address.is_some() && admin.token.is_none()) {
        paths.push(admin_paths::directory());
    }
    paths.extend(config.upgrade.socket.clone());
    paths.extend(config.store.iter().map(|store| store.path.clone()));
    paths.extend(acme_storage(config).cloned());
    if let Some(kubernetes) = &config.kubernetes {
        paths.extend(kubernetes.cache_file.clone());
    }
    if let Some(log) = &config.access_log
        && let LogDestination::File(path) = &log.destination
    {
        paths.push(path.clone());
    }
    let mut sites = config.sites.iter();
    if sites.any(|site| matches!(site.access_log, Some(SiteAccessLog::File(_)))) {
        paths.push(config.log.site_directory.clone());
    }
    let mut listeners = config.listeners.iter();
    if listeners.any(|listener| listener.http3.is_some()) {
        paths.push(admin_paths::directory());
    }
    paths
}

/// Returns the file of ordered certificates, if the configuration uses it.
fn acme_storage(config: &Config) -> Option<&PathBuf> {
    let mut certificates = config.certificates.iter();
    let has_orders = certificates.any(|certificate| !certificate.names.is_empty())
        || !config.automatic_hosts().is_empty();
    (has_orders && config.store.is_none()).then_some(&config.acme.storage)
}

/// Warns about files that root has read for this start, and that the user will need again.
fn warn_of_missing_permissions(config: &Config, file: &Path) {
    let certificates = config
        .certificates
        .iter()
        .flat_map(|certificate| [&certificate.cert_file, &certificate.key_file])
        .filter_map(|path| path.as_deref());
    if let Some(error) = denied(file, Permission::Read) {
        tracing::warn!("reloads and upgrades will fail: {error}");
    }
    let mut unreadable = certificates.filter_map(|path| denied(path, Permission::Read));
    if let Some(error) = unreadable.next() {
        tracing::warn!(
            files = 1 + unreadable.count(),
            "renewed certificates will not be loaded, and upgrades will fail: {error}"
        );
    }
    if let Ok(program) = std::env::current_exe()
        && let Some(error) = denied(&program, Permission::Execute)
    {
        tracing::warn!("upgrades will fail: {error}");
    }
    if let Some(warning) = super::buffer_warning(config) {
        tracing::warn!("{warning}");
    }
}

/// Returns what to grant, if the user lacks a permission for a file.
fn denied(path: &Path, permission: Permission) -> Option<String> {
    let error = permission.check(path).err()?;
    Some(format!("{}: {error}", path.display()))
}
