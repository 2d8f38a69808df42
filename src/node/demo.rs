//! `weir demo`: a few backends and a proxy in one process, for a first look.
//!
//! It needs nothing but this program. The proxy is the real one, started by [`crate::show`] with a
//! configuration file of its own, so that the user can try editing and reloading it. The backends
//! are made to be distinguishable, not fast.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, Method, Uri};
use axum::routing::any;
use tokio::net::{TcpListener, TcpSocket};
use weir_admin::random_token;
use weir_cli::{Demo, Exit, output, stderr};
use weir_control::startup::setup::ReadyNode;
use weir_runtime::files::replace_secret;
use weir_tls::self_signed;

mod nodes;

/// Each backend: its name, its group, and its response time in milliseconds.
const BACKENDS: [(&str, &str, u64); 5] = [
    ("alpha", "web", 0),
    ("beta", "web", 0),
    ("gamma", "web", 0),
    ("quick", "api", 0),
    ("slow", "api", 300),
];

/// The name of the only node.
const NODE: &str = "weir";

/// A running backend: its name, its group, and its address.
type StartedBackend = (&'static str, &'static str, SocketAddr);

/// Runs the demonstration until Ctrl-C.
#[must_use]
pub fn run(demo: &Demo) -> Exit {
    let stage = match demo.nodes {
        Some(count) => return nodes::run(demo, count),
        None => prepare(demo),
    };
    match stage {
        Ok(stage) => {
            let file = stage.file();
            let socket = stage.socket(NODE);
            let shown = file.clone();
            crate::show(
                &file,
                Box::new(move |ready| explain(&ready, &shown, &socket)),
            )
        }
        Err(error) => {
            stderr::print_line(format_args!("weir demo cannot start: {error}"));
            Exit::Start
        }
    }
}

/// The demonstration's own directory and ports, released at the end.
struct Stage {
    directory: PathBuf,
    reserved: Vec<TcpSocket>,
}

impl Drop for Stage {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Stage {
    fn file(&self) -> PathBuf {
        self.directory.join("weir.toml")
    }

    /// Returns the path of the admin socket of a node.
    fn socket(&self, node: &str) -> PathBuf {
        self.directory.join(format!("{node}.sock"))
    }

    fn make() -> io::Result<Stage> {
        // Creation fails if the name exists, so an attacker cannot prepare the directory.
        let name = format!("weir-demo-{}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        fs::DirBuilder::new().mode(0o700).create(&directory)?;
        Ok(Stage {
            directory,
            reserved: Vec::new(),
        })
    }

    /// Reserves a free port for the proxy, whose configuration must name it in advance.
    ///
    /// The kernel gives no one else the port of a bound socket. Because this socket never listens
    /// and has `SO_REUSEADDR`, the proxy can still bind the address.
    fn reserve_port(&mut self) -> io::Result<SocketAddr> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?;
        self.reserved.push(socket);
        Ok(address)
    }
}

/// Writes a certificate for this machine; returns its path. Its private key is in the same file.
fn write_certificate(stage: &Stage) -> io::Result<PathBuf> {
    let issued = self_signed(&["localhost", "127.0.0.1"]).map_err(io::Error::other)?;
    let path = stage.directory.join("demo.pem");
    replace_secret(&path, issued.0 + &issued.1)?;
    Ok(path)
}

fn start_backends() -> io::Result<Vec<StartedBackend>> {
    let started = BACKENDS.iter().map(|(name, group, delay)| {
        let address = start_backend(name, Duration::from_millis(*delay))?;
        Ok((*name, *group, address))
    });
    started.collect()
}

fn prepare(demo: &Demo) -> io::Result<Stage> {
    let backends = start_backends()?;
    let mut stage = Stage::make()?;
    let addresses = NodeAddresses {
        listen: demo.listen.map_or_else(|| stage.reserve_port(), Ok)?,
        secure: stage.reserve_port()?,
        admin: demo.admin.map_or_else(|| stage.reserve_port(), Ok)?,
        socket: stage.socket(NODE),
    };
    let text = configuration(&addresses, 1, &write_certificate(&stage)?, &backends)?;
    fs::write(stage.file(), text)?;
    Ok(stage)
}

/// The addresses of a node. All nodes listen on the same ones for clients.
struct NodeAddresses {
    listen: SocketAddr,
    /// For TLS.
    secure: SocketAddr,
    admin: SocketAddr,
    /// The admin socket.
    socket: PathBuf,
}

/// Returns the configuration of one of `nodes` nodes.
fn configuration(
    addresses: &NodeAddresses,
    nodes: u8,
    certificate: &Path,
    backends: &[StartedBackend],
) -> io::Result<String> {
    let NodeAddresses {
        listen,
        secure,
        admin,
        socket,
    } = addresses;
    let token = random_token()?;
    Ok(format!(
        "\
# Written by `weir demo`; deleted when it exits.
workers = \"auto\"

[admin]
address = \"{admin}\"
unix = {socket:?}
token = \"{token}\"

[log]
level = \"info\"

[shutdown]
drain_timeout = \"5s\"

[[listener]]
name = \"demo\"
address = \"{listen}\"
protocol = \"http\"
connections_max = 1000
{shared}
[[listener]]
name = \"https\"
address = \"{secure}\"
{shared}
[listener.tls]

[[site]]
listeners = [\"demo\", \"https\"]
group = \"web\"

[[site.route]]
name = \"api\"
path_prefix = \"/api/\"
group = \"api\"

[[certificate]]
cert_file = {certificate:?}

[[group]]
name = \"web\"
policy = \"round_robin\"
backends = [
{web}
]

[[group]]
name = \"api\"
policy = \"least_connections\"
backends = [
{api}
]
",
        shared = if nodes > 1 { "share_port = true\n" } else { "" },
        web = backend_lines(backends, "web"),
        api = backend_lines(backends, "api"),
    ))
}

fn backend_lines(backends: &[StartedBackend], group: &str) -> String {
    let mine = backends.iter().filter(|(_, of, _)| *of == group);
    let lines = mine.map(|(name, _, address)| format!("  \"{address}\", # {name}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Starts a backend on a thread of its own, which ends with the process.
fn start_backend(name: &'static str, delay: Duration) -> io::Result<SocketAddr> {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let router = Router::new()
        .route(
            "/headers",
            any(move |method, uri, headers| async move { received(name, &method, &uri, &headers) }),
        )
        .fallback(any(move || async move {
            tokio::time::sleep(delay).await;
            format!("{name}\n")
        }));
    std::thread::Builder::new()
        .name(format!("demo-{name}"))
        .spawn(move || {
            let served = runtime.block_on(async {
                let listener = TcpListener::from_std(listener)?;
                axum::serve(listener, router).await
            });
            if let Err(error) = served {
                tracing::error!(backend = name, %error, "backend stopped");
            }
        })?;
    Ok(address)
}

/// Formats the request as the backend received it.
fn received(name: &str, method: &Method, uri: &Uri, headers: &HeaderMap) -> String {
    let mut text = format!("{name} received:\n{method} {uri}\n");
    for (field, value) in headers {
        let value = String::from_utf8_lossy(value.as_bytes());
        let _ = writeln!(text, "{field}: {value}");
    }
    text
}

fn explain(ready: &ReadyNode, file: &Path, socket: &Path) {
    let [(_, proxy), (_, secure)] = &ready.listeners[..] else {
        return;
    };
    let certificate_file = file.with_file_name("demo.pem");
    let certificate = certificate_file.display();
    let pid = std::process::id();
    let file = file.display();
    let mut text = format!(
        "\
weir demo is ready: 5 backends, 2 groups, one proxy at http://{proxy}

  curl http://{proxy}/              round robin: alpha, beta, gamma (separately on each worker)
  curl http://{proxy}/headers       the request as the backend receives it, with added headers
  curl http://{proxy}/api/          least connections: quick or slow (300 ms)
  for i in $(seq 20); do curl -s http://{proxy}/api/ & done | sort | uniq -c; wait
                                    most responses are from quick, as slow is busy
  curl --cacert {certificate} https://{secure}/
                                    the same over TLS and HTTP/2, with a certificate of its own
"
    );
    if let Some(dashboard) = &ready.login_link {
        let socket = socket.display();
        text += &format!(
            "
  {dashboard}
                                    the dashboard; this link works for one login
  export WEIR_ADMIN={socket}
  weir ctl status                   status of the node, groups and backends; live: weir top
  curl --unix-socket {socket} http://weir/metrics
                                    counters and latencies per listener and backend
  curl --unix-socket {socket} http://weir/v1/status
                                    the routing table epoch of each worker
"
        );
    }
    text += &format!(
        "
  edit {file} and
  kill -HUP {pid}                   to reload it: the epoch rises, no connection is lost
  kill -TERM {pid}                  to drain and exit
  Ctrl-C                            to exit immediately

"
    );
    output::print(&text);
}
