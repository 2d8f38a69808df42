//! The arguments of `weir ctl`, and those that all commands for a running node share.
//!
//! Settings are passed as `KEY=VALUE` with the keys of the configuration file, so the command line
//! needs no option for each of them.

use std::convert::Infallible;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use clap_complete::Shell;
use serde_json::Value;

use super::{
    HoldArgs, HotKeysArgs, LiveCommand, LogArgs, MoveArgs, ReleaseArgs, ShardRebalanceArgs,
    TrialArgs, TrialCommand,
};

/// The exit codes of commands that send requests to a node.
pub const CTL_EXIT_CODES: &str = "\
Exit codes:
  0  success; the response is on stdout
  1  the node is unreachable or rejected the request, or the response cannot be written; the
     reason is on stderr
  2  the command line is invalid
  3  with --wait=cluster: the change is stored, but some nodes have not applied it";

/// The node to connect to, and the output format.
#[derive(Args, Clone, Debug)]
pub struct NodeOptions {
    /// Admin interface of the node: address and port, an https URL, or unix:PATH for a socket
    /// [default: the socket of the node on this machine, /run/weir/admin.sock]
    #[arg(long, global = true, env = "WEIR_ADMIN", value_name = "ADDRESS")]
    #[arg(help_heading = "Node")]
    pub admin: Option<AdminAddress>,
    /// API token; not needed if the node generated one on this machine. Other users can see the
    /// command line, so prefer WEIR_TOKEN or --token-file
    #[arg(long, global = true, env = "WEIR_TOKEN", hide_env_values = true)]
    #[arg(value_name = "TOKEN", help_heading = "Node")]
    pub token: Option<String>,
    /// File with the API token in its first line; overrides --token
    #[arg(long, global = true, value_name = "FILE", help_heading = "Node")]
    pub token_file: Option<PathBuf>,
    /// PEM file with the CA certificates for an https address [default: those of the system]
    #[arg(
        long,
        global = true,
        env = "WEIR_CA_FILE",
        value_name = "FILE",
        help_heading = "Node"
    )]
    pub ca_file: Option<PathBuf>,
    /// Print the response as JSON, including errors
    #[arg(long, global = true, help_heading = "Node")]
    pub json: bool,
}

/// The address of an admin interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminAddress {
    /// An address and port, or a name and port.
    Address(String),
    /// The same with TLS.
    Https(String),
    /// A unix socket.
    Socket(PathBuf),
}

impl FromStr for AdminAddress {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        if let Some(rest) = text.strip_prefix("https://") {
            return Ok(AdminAddress::Https(rest.trim_end_matches('/').to_owned()));
        }
        let address = text.strip_prefix("http://").map(|rest| {
            let rest = rest.strip_suffix('/').unwrap_or(rest);
            AdminAddress::Address(rest.to_owned())
        });
        Ok(match (address, text.strip_prefix("unix:")) {
            (Some(address), _) => address,
            (None, Some(path)) => AdminAddress::Socket(path.into()),
            (None, None) if text.contains('/') => AdminAddress::Socket(text.into()),
            (None, None) => AdminAddress::Address(text.to_owned()),
        })
    }
}

/// Arguments of `weir ctl`.
#[derive(Args, Clone, Debug)]
#[command(after_help = CTL_EXIT_CODES, arg_required_else_help = true)]
pub struct Ctl {
    /// The node.
    #[command(flatten)]
    pub node: NodeOptions,
    /// Wait until every worker of the node has applied the change, or with =cluster every worker of
    /// every node. For up to 30 s, weir also waits for nodes that seem dead, because they may still
    /// serve
    #[arg(
        long,
        global = true,
        help_heading = "Changes",
        value_name = "SCOPE",
        value_enum
    )]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "node")]
    pub wait: Option<Wait>,
    /// Apply the change only if the node is at this epoch
    #[arg(long, global = true, value_name = "EPOCH", help_heading = "Changes")]
    pub if_epoch: Option<u64>,
    /// Make the change even if clients would find no backend that is up, or if keys of a stateful
    /// shard rule move without a hold, and so without their data
    #[arg(long, global = true, help_heading = "Changes")]
    pub force: bool,
    /// The trial of the change.
    #[command(flatten)]
    pub trial: TrialArgs,
    /// The command.
    #[command(subcommand)]
    pub command: CtlCommand,
}

/// The nodes that must have applied a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Wait {
    /// All nodes of the cluster
    Cluster,
    /// The node that receives the request
    Node,
}

/// The commands of `weir ctl`.
#[derive(Clone, Debug, Subcommand)]
pub enum CtlCommand {
    /// Apply a configuration file: show what would change, ask, then change it in one transaction.
    /// Objects that the file lacks stay, and so do values that commands have added, such as a
    /// blocked address, unless --prune is given
    Apply {
        /// The file, such as weir.toml; its sections for the process ([admin], [log], ...) are
        /// ignored
        file: PathBuf,
        /// Also remove every listener, group, backend, route, shard rule and entry of a shard key
        /// that the file does not have, and the values that commands have added
        #[arg(long)]
        prune: bool,
        /// Do not ask; required if there is no terminal
        #[arg(short, long)]
        yes: bool,
        /// List every change, even if there are many
        #[arg(short, long)]
        verbose: bool,
    },
    /// Manage the backends of a group
    #[command(subcommand)]
    Backend(BackendCommand),
    /// Manage certificates: your own, and those that weir orders from a CA by ACME
    #[command(subcommand)]
    Certificate(CertificateCommand),
    /// Print a shell completion script
    Completion {
        /// Shell
        shell: Shell,
    },
    /// Show the published epoch and the epoch of each worker
    Epoch,
    /// Manage groups of interchangeable backends
    #[command(subcommand)]
    Group(GroupCommand),
    /// Show the last changes with their time, author, and old and new values
    History {
        /// Maximum number of changes
        #[arg(short = 'n', long, default_value_t = 20, value_name = "COUNT")]
        lines: u16,
        /// Leave out what weir has changed by itself, such as renewals of certificates
        #[arg(long)]
        manual: bool,
    },
    /// Manage listeners: the addresses that accept connections
    #[command(subcommand)]
    Listener(ListenerCommand),
    /// Show the access log of the node on this machine: all requests, or those that match every
    /// filter
    Log(LogArgs),
    /// Manage named networks, such as block lists
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Show the nodes of the cluster
    #[command(subcommand)]
    Node(NodeCommand),
    /// Read the configuration file again, as SIGHUP does
    Reload,
    /// Manage routes, which map requests to groups
    #[command(subcommand)]
    Route(RouteCommand),
    /// Make one of the five RPC calls: add_server, remove_server, health_check_passed,
    /// health_check_failed, get_next_server
    #[command(verbatim_doc_comment)]
    Rpc {
        /// Name of the call
        #[arg(value_parser = CALLS)]
        name: String,
        /// Arguments of the call, such as server_id=a; get_next_server needs none if there is only
        /// one group
        #[arg(value_name = "KEY=VALUE")]
        keys: Vec<KeyText>,
    },
    /// Manage global settings, such as overload.connections_max
    #[command(subcommand)]
    Settings(SettingsCommand),
    /// Manage shard rules, which map request keys to groups
    #[command(subcommand)]
    Shard(ShardCommand),
    /// Manage sites: host names, and where their requests go
    #[command(subcommand)]
    Site(SiteCommand),
    /// Show the status of the node
    Status,
    /// Manage the shared store
    #[command(subcommand)]
    Store(StoreCommand),
    /// Make several changes at once: all or none
    Transaction {
        /// JSON or TOML file with a list of operations (op, path and value); - is stdin
        file: PathBuf,
    },
    /// Show or end the change that --trial has given to a share of the clients
    #[command(subcommand)]
    Trial(TrialCommand),
    /// Take back a change: show what that would do, ask, then make it as a new change
    Undo {
        /// The epoch of the change in the history [default: the last change of a person that is
        /// not undone yet]
        #[arg(value_name = "EPOCH")]
        change: Option<String>,
        /// Do not ask; required if there is no terminal
        #[arg(short, long)]
        yes: bool,
        /// List every change, even if there are many
        #[arg(short, long)]
        verbose: bool,
    },
    #[command(flatten)]
    Live(LiveCommand),
}

/// Settings to change; the others stay.
#[derive(Args, Clone, Debug)]
pub struct SettingArgs {
    /// Settings with the keys of the configuration file, such as retries=1 or timeouts.idle=5s;
    /// null restores the default. KEY+=VALUE adds to a list, and KEY-=VALUE removes from it
    #[arg(value_name = "KEY=VALUE", required = true)]
    pub keys: Vec<KeyAssignment>,
}

/// The RPC calls that `weir ctl rpc` accepts.
const CALLS: [&str; 5] = [
    "add_server",
    "get_next_server",
    "health_check_failed",
    "health_check_passed",
    "remove_server",
];

/// The commands for certificates.
#[derive(Clone, Debug, Subcommand)]
pub enum CertificateCommand {
    /// Add a certificate that you have, with its private key
    Add {
        /// Name of the certificate
        name: String,
        /// PEM file with the certificate, followed by the intermediate certificates; - is stdin
        cert_file: PathBuf,
        /// PEM file with its private key [default: CERT_FILE]
        key_file: Option<PathBuf>,
        /// Replace the certificate if it exists
        #[arg(long)]
        replace: bool,
    },
    /// List certificates with their names and expiry, and those that cannot be used
    List,
    /// Order a certificate from the CA, Let's Encrypt by default, and keep it renewed
    Order {
        /// Host names; the first one becomes the name of the certificate
        #[arg(value_name = "HOST", required = true)]
        hosts: Vec<String>,
    },
    /// Remove a certificate
    Remove(Name),
    /// Order a certificate again now, even if it is still valid or the last order has just failed
    Renew(Name),
    /// Change settings of a certificate
    Set {
        /// Name of the certificate
        name: String,
        /// The settings
        #[command(flatten)]
        changes: SettingArgs,
    },
    /// Print a certificate as a section of the configuration file
    Show(Name),
}

/// The commands for backends.
#[derive(Clone, Debug, Subcommand)]
pub enum BackendCommand {
    /// Add a backend
    Add {
        /// Group of the backend
        group: String,
        /// Address or host name, with the port
        address: String,
        /// Id of the backend [default: its address]
        #[arg(long)]
        id: Option<String>,
        /// Weight: the backend's share of the traffic
        #[arg(long)]
        weight: Option<u16>,
        /// Replace the backend if the id exists
        #[arg(long)]
        replace: bool,
        /// Further settings, with the keys of the configuration file
        #[arg(value_name = "KEY=VALUE")]
        keys: Vec<KeyAssignment>,
    },
    /// Drain a backend: no new clients; requests in flight finish, sticky clients stay a while
    Drain {
        /// The backend
        #[command(flatten)]
        backend: BackendName,
        /// Time limit for sticky clients, such as 10m, or none for no limit [default: the setting
        /// of the group]
        #[arg(long, conflicts_with = "this_node")]
        timeout: Option<String>,
        /// Close its WebSockets, streams and TCP connections, spread over this time, such as 10m
        #[arg(long, value_name = "TIME", conflicts_with_all = ["this_node", "timeout"])]
        close_within: Option<String>,
        /// Wait until no node has a request or a tunnel there; fail after this time, such as 2m
        #[arg(long, value_name = "TIME", value_parser = weir_config::duration)]
        #[arg(conflicts_with = "this_node")]
        until_idle: Option<Duration>,
        /// Where the change applies
        #[command(flatten)]
        scope: StateScope,
    },
    /// List the backends of one group or of all groups
    List {
        /// Name of the group
        group: Option<String>,
        /// Only those that are down or ejected
        #[arg(long)]
        down: bool,
    },
    /// Put a backend into maintenance: no new requests; requests in flight may finish
    #[command(visible_alias = "disable")]
    Maint {
        /// The backend
        #[command(flatten)]
        backend: BackendName,
        /// Where the change applies
        #[command(flatten)]
        scope: StateScope,
    },
    /// Return a backend to normal operation, and fail if it still gets no traffic. With --wait, it
    /// has 30 s to pass its check. Also ends its ejection on the node that receives the request
    #[command(visible_alias = "enable")]
    Ready {
        /// The backend
        #[command(flatten)]
        backend: BackendName,
        /// Where the change applies
        #[command(flatten)]
        scope: StateScope,
    },
    /// Remove a backend; requests in flight may finish
    Remove(BackendName),
    /// Change settings of a backend
    Set {
        /// The backend
        #[command(flatten)]
        backend: BackendName,
        /// The settings
        #[command(flatten)]
        changes: SettingArgs,
    },
    /// Print a backend as a section of the configuration file
    Show(BackendName),
    /// Change the weight of a backend
    Weight {
        /// The backend
        #[command(flatten)]
        backend: BackendName,
        /// New weight; 0 means no new traffic
        weight: u16,
    },
}

/// The nodes on which the state of a backend changes.
#[derive(Args, Clone, Copy, Debug)]
pub struct StateScope {
    /// Change the state only on the node that receives the request, until `ready --this-node` or a
    /// restart. This also works while the store is unreachable
    #[arg(long)]
    pub this_node: bool,
}

/// The name of a backend.
#[derive(Args, Clone, Debug)]
pub struct BackendName {
    /// Group of the backend
    pub group: String,
    /// Id or address of the backend
    pub id: String,
}

/// The commands for groups.
#[derive(Clone, Debug, Subcommand)]
pub enum GroupCommand {
    /// Add a group
    Add {
        /// Name of the group
        name: String,
        /// Address of a backend; may be repeated
        #[arg(long = "backend", value_name = "ADDRESS")]
        backends: Vec<String>,
        /// Replace the group if it exists
        #[arg(long)]
        replace: bool,
        /// Further settings, with the keys of the configuration file
        #[arg(value_name = "KEY=VALUE")]
        keys: Vec<KeyAssignment>,
    },
    /// List all groups
    List,
    /// Change the balancing policy of a group
    Policy {
        /// Name of the group
        name: String,
        /// New policy
        policy: String,
    },
    /// Remove a group that nothing refers to
    Remove(Name),
    /// Change settings of a group
    Set {
        /// Name of the group
        name: String,
        /// The settings
        #[command(flatten)]
        changes: SettingArgs,
    },
    /// Print a group as a section of the configuration file
    Show(Name),
}

/// The commands for listeners.
#[derive(Clone, Debug, Subcommand)]
pub enum ListenerCommand {
    /// Add a listener
    Add {
        /// Name of the listener
        name: String,
        /// IP address and port, such as 0.0.0.0:80
        address: String,
        /// Replace the listener if it exists
        #[arg(long)]
        replace: bool,
        /// Settings of the listener, such as backlog=1024
        #[arg(value_name = "KEY=VALUE")]
        keys: Vec<KeyAssignment>,
    },
    /// List all listeners
    List,
    /// Remove a listener; its connections may finish
    Remove(Name),
    /// Change settings of a listener
    Set {
        /// Name of the listener
        name: String,
        /// The settings
        #[command(flatten)]
        changes: SettingArgs,
    },
    /// Print a listener as a section of the configuration file
    Show(Name),
}

/// The commands for named networks.
#[derive(Clone, Debug, Subcommand)]
pub enum NetworkCommand {
    /// Add a network, which lists of clients then refer to as @NAME
    Add {
        /// Name of the network
        name: String,
        /// Replace the network if it exists
        #[arg(long)]
        replace: bool,
        /// Settings of the network, such as addresses=192.0.2.0/24 or file=/etc/weir/blocked.txt
        #[arg(value_name = "KEY=VALUE")]
        keys: Vec<KeyAssignment>,
    },
    /// List all networks
    List,
    /// Remove a network that nothing refers to
    Remove(Name),
    /// Change settings of a network, such as addresses+=192.0.2.7
    Set {
        /// Name of the network
        name: String,
        /// The settings
        #[command(flatten)]
        changes: SettingArgs,
    },
    /// Print a network as a section of the configuration file
    Show(Name),
}

/// The commands for routes.
#[derive(Clone, Debug, Subcommand)]
pub enum RouteCommand {
    /// Add a route, after all others by default
    Add {
        /// Name of the site; site_defaults for all sites
        site: String,
        /// Name of the route
        name: String,
        /// Replace the route if it exists
        #[arg(long)]
        replace: bool,
        /// Settings of the route, such as host=a.example.org path_prefix=/api/ group=app
        #[arg(value_name = "KEY=VALUE", required = true)]
        keys: Vec<KeyAssignment>,
        /// Insert before this route
        #[arg(long, value_name = "ROUTE", conflicts_with = "after")]
        before: Option<String>,
        /// Insert after this route
        #[arg(long, value_name = "ROUTE")]
        after: Option<String>,
    },
    /// List the routes of a site in the order they are tried
    List {
        /// Name of the site; site_defaults for all sites
        site: String,
    },
    /// Remove a route
    Remove(RouteName),
    /// Change settings of a route
    Set {
        /// The route
        #[command(flatten)]
        route: RouteName,
        /// The settings
        #[command(flatten)]
        changes: SettingArgs,
    },
    /// Print a route as a section of the configuration file
    Show(RouteName),
}

/// The name of a route.
#[derive(Args, Clone, Debug)]
pub struct RouteName {
    /// Name of the site; site_defaults for all sites
    pub site: String,
    /// Name of the route
    pub route: String,
}

/// The commands for sites.
#[derive(Clone, Debug, Subcommand)]
pub enum SiteCommand {
    /// Add a site
    Add {
        /// Name of the site
        name: String,
        /// Replace the site if it exists
        #[arg(long)]
        replace: bool,
        /// Settings of the site, such as hosts=shop.example.org group=app
        #[arg(value_name = "KEY=VALUE", required = true)]
        keys: Vec<KeyAssignment>,
    },
    /// List all sites
    List,
    /// Remove a site with its routes
    Remove(Name),
    /// Change settings of a site
    Set {
        /// Name of the site
        name: String,
        /// The settings
        #[command(flatten)]
        changes: SettingArgs,
    },
    /// Print a site as a section of the configuration file
    Show(Name),
}

/// The commands for nodes.
#[derive(Clone, Debug, Subcommand)]
pub enum NodeCommand {
    /// Declare that a node is gone, so that holds and failovers no longer wait for it
    Forget(Name),
    /// List all nodes, as seen by the node that receives the request
    List,
}

/// The commands for the shared store.
#[derive(Clone, Debug, Subcommand)]
pub enum StoreCommand {
    /// Replace the content of etcd by the configuration that this node serves, if etcd has lost its
    /// data or nodes cannot use it; run this command on the node with the newest epoch. In a local
    /// store, replace the damaged records
    Restore,
}

/// The commands for global settings.
#[derive(Clone, Debug, Subcommand)]
pub enum SettingsCommand {
    /// Change settings
    Set(SettingArgs),
    /// Print the settings as in the configuration file
    Show,
}

/// The commands for shard rules.
#[derive(Clone, Debug, Subcommand)]
pub enum ShardCommand {
    /// Abort a running handover: return its keys to their previous groups
    Abort(Name),
    /// Add a shard rule
    Add {
        /// Name of the rule
        name: String,
        /// Replace the rule if it exists
        #[arg(long)]
        replace: bool,
        /// Settings of the rule, such as key.header=x-tenant 'modulo=["a","b"]'
        #[arg(value_name = "KEY=VALUE", required = true)]
        keys: Vec<KeyAssignment>,
    },
    /// Replace the hash of a stateful rule by a map, to which groups can be added; no key moves
    Convert {
        /// Name of the rule
        name: String,
        /// File with all keys that have data, one on each line, or - for standard input. Requests
        /// with any other key get 404 until it is added by `shard map set`
        #[arg(long, value_name = "FILE")]
        keys: PathBuf,
    },
    /// Show the progress of a handover
    Handover(Name),
    /// Make the requests of a key wait; print the id of the hold when no node has one at a backend
    Hold(HoldArgs),
    /// List the held keys of a stateful rule
    Holds(Name),
    /// Show the heaviest keys of each group, over all nodes
    HotKeys(HotKeysArgs),
    /// List all shard rules
    List,
    /// Show or change single entries of the map of a shard rule, or pin single keys of a hash
    #[command(subcommand)]
    Map(MapCommand),
    /// Move a key of a stateful rule with its data: hold it, run a command, and release it
    Move(MoveArgs),
    /// Propose moves of hot keys from busy groups to others, or make them
    Rebalance(ShardRebalanceArgs),
    /// End the hold of a key, and optionally move the key
    Release(ReleaseArgs),
    /// Remove a shard rule that no listener, route or other rule uses
    Remove(Name),
    /// Change settings of a shard rule
    Set {
        /// Name of the rule
        name: String,
        /// The settings
        #[command(flatten)]
        changes: SettingArgs,
    },
    /// Print a shard rule as a section of the configuration file
    Show(Name),
    /// Deprecated: use hot-keys
    Top(HotKeysArgs),
}

/// The commands for entries of the map of a shard rule.
#[derive(Clone, Debug, Subcommand)]
pub enum MapCommand {
    /// Remove a key
    Remove(MapKey),
    /// Route a key to another group; all other keys stay
    Set {
        #[command(flatten)]
        entry: MapKey,
        /// The group that gets the requests with this key
        group: String,
        /// For this time, such as 10m, the previous group is the second choice
        #[arg(long, value_name = "TIME")]
        handover: Option<String>,
    },
    /// Show the group of a key
    Show(MapKey),
}

/// A key in the map of a shard rule.
#[derive(Args, Clone, Debug)]
pub struct MapKey {
    /// Name of the rule
    pub rule: String,
    /// The key, such as the name of a tenant
    pub key: String,
}

/// The name of an object.
#[derive(Args, Clone, Debug)]
pub struct Name {
    /// Name of the object
    pub name: String,
}

/// A configuration key and its value: JSON, or an array or inline table of TOML, if it parses as
/// such; otherwise a string.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyAssignment {
    pub key: String,
    pub value: Value,
}

/// A key and a string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyText {
    pub key: String,
    pub text: String,
}

impl FromStr for KeyText {
    type Err = &'static str;

    fn from_str(word: &str) -> Result<Self, Self::Err> {
        match word.split_once('=') {
            Some((key, text)) if !key.is_empty() => Ok(KeyText {
                key: key.to_owned(),
                text: text.to_owned(),
            }),
            _ => Err("write KEY=VALUE"),
        }
    }
}

impl FromStr for KeyAssignment {
    type Err = &'static str;

    fn from_str(word: &str) -> Result<Self, Self::Err> {
        let KeyText { key, text } = word.parse()?;
        let value = serde_json::from_str(&text)
            .ok()
            .or_else(|| toml_collection(&text))
            .unwrap_or(Value::String(text));
        Ok(KeyAssignment { key, value })
    }
}

/// Parses an array or inline table. Other values of TOML, such as `inf` or a date, may be names.
fn toml_collection(text: &str) -> Option<Value> {
    match text.trim().parse().ok()? {
        value @ (toml::Value::Array(_) | toml::Value::Table(_)) => serde_json::to_value(value).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_interface_is_an_address_or_a_socket_path() {
        let socket = |path: &str| AdminAddress::Socket(path.into());
        let address = |text: &str| AdminAddress::Address(text.into());
        for (text, door) in [
            ("unix:/run/weir.sock", socket("/run/weir.sock")),
            ("unix:weir.sock", socket("weir.sock")),
            ("/run/weir.sock", socket("/run/weir.sock")),
            ("127.0.0.1:9901", address("127.0.0.1:9901")),
            ("[::1]:9901", address("[::1]:9901")),
            ("http://node-1:9901/", address("node-1:9901")),
        ] {
            assert_eq!(text.parse(), Ok(door), "{text}");
        }
    }

    #[test]
    fn value_is_json_or_a_toml_collection_or_else_a_string() {
        for (word, key, value) in [
            ("retries=3", "retries", Value::from(3)),
            ("host=a.example.org", "host", Value::from("a.example.org")),
            ("host=\"7\"", "host", Value::from("7")),
            ("path=/a=b", "path", Value::from("/a=b")),
            ("method=[\"GET\"]", "method", serde_json::json!(["GET"])),
            ("via=", "via", Value::from("")),
            ("address=[::1]:80", "address", Value::from("[::1]:80")),
            ("group=2026-12-01", "group", Value::from("2026-12-01")),
            ("method=['GET',]", "method", serde_json::json!(["GET"])),
            (
                "error_page=[{ status = 503, a.b = \"x\" }]",
                "error_page",
                serde_json::json!([{"status": 503, "a": {"b": "x"}}]),
            ),
        ] {
            let key = key.to_owned();
            assert_eq!(word.parse(), Ok(KeyAssignment { key, value }), "{word}");
        }
        assert!("retries".parse::<KeyAssignment>().is_err());
        assert!("=3".parse::<KeyText>().is_err());
    }
}
