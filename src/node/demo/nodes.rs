//! `weir demo --nodes N`: the same backends behind several nodes, which share a store in memory and
//! communicate over the loopback interface, as nodes on several machines would over a network.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;

use weir_admin::random_token;
use weir_cli::{Demo, Exit, output, stderr};
use weir_control::startup::setup::ReadyNode;

use super::{NodeAddresses, Stage, configuration, start_backends, write_certificate};

/// Runs the demonstration until Ctrl-C.
pub(super) fn run(demo: &Demo, count: u8) -> Exit {
    match prepare(demo, count) {
        Ok((stage, files)) => crate::show_several(&files, |readies| explain(&readies, &stage)),
        Err(error) => {
            stderr::print_line(format_args!("weir demo cannot start: {error}"));
            Exit::Start
        }
    }
}

/// Starts the backends and writes a configuration file for each node.
fn prepare(demo: &Demo, count: u8) -> io::Result<(Stage, Vec<PathBuf>)> {
    let backends = start_backends()?;
    let mut stage = Stage::make()?;
    let key = stage.directory.join("cluster.key");
    fs::write(&key, random_token()?)?;
    let listen = demo.listen.map_or_else(|| stage.reserve_port(), Ok)?;
    let secure = stage.reserve_port()?;
    let certificate = write_certificate(&stage)?;
    let peers = cluster_addresses(count)?;
    let mut files = Vec::new();
    for (number, bind) in (1..).zip(&peers) {
        let addresses = NodeAddresses {
            listen,
            secure,
            admin: stage.reserve_port()?,
            socket: stage.socket(&format!("n{number}")),
        };
        let mut text = configuration(&addresses, count, &certificate, &backends)?;
        let _ = write!(
            text,
            "\n[cluster]\nnode = \"n{number}\"\nbind = \"{bind}\"\nseeds = [\"{}\"]\n\
             key_file = {key:?}\n",
            peers[0]
        );
        let file = stage.directory.join(format!("weir-{number}.toml"));
        fs::write(&file, text)?;
        files.push(file);
    }
    Ok((stage, files))
}

/// Returns a free UDP address for each node.
///
/// A UDP port cannot be reserved, so these are out of the way instead: the ports lie below those
/// that the kernel hands out, and the loopback address is derived from the id of this process.
fn cluster_addresses(count: u8) -> io::Result<Vec<SocketAddr>> {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let ip = Ipv4Addr::new(127, 128 | high, middle, low);
    let free: Vec<SocketAddr> = (20_000..21_000)
        .map(|port| SocketAddr::from((ip, port)))
        .filter(|address| UdpSocket::bind(address).is_ok())
        .take(count.into())
        .collect();
    if free.len() < count.into() {
        return Err(io::Error::other(format!("no free UDP ports on {ip}")));
    }
    Ok(free)
}

fn explain(readies: &[ReadyNode], stage: &Stage) {
    let proxy = readies.first().and_then(|ready| ready.listeners.first());
    let Some((_, proxy)) = proxy else {
        return;
    };
    let count = readies.len();
    let pid = std::process::id();
    let sockets = ["n1".to_owned(), format!("n{count}")].map(|node| stage.socket(&node));
    let [first, last] = sockets.each_ref().map(|socket| socket.display());
    let mut text = format!(
        "\
weir demo is ready: 5 backends, 2 groups, {count} nodes with one store at http://{proxy}

  curl http://{proxy}/              any node responds: the kernel spreads connections

  export WEIR_ADMIN={first}
  weir ctl node list                the nodes as seen by n1; works on every node
  curl --unix-socket {last} http://weir/v1/status
                                    the epoch of every worker of every node
  curl --unix-socket {last} -X PATCH \\
    -H 'Content-Type: application/json' -d '{{\"policy\": \"least_connections\"}}' \\
    'http://weir/v1/groups/web?wait=cluster'
                                    changed on n{count}; returns when all nodes have applied it

"
    );
    for dashboard in readies.iter().filter_map(|ready| ready.login_link.as_ref()) {
        text += &format!("  {dashboard}\n");
    }
    text += "  the dashboards of the nodes; each link works for one login\n";
    text += &format!(
        "
  kill -TERM {pid}                  to drain and exit
  Ctrl-C                            to exit immediately

"
    );
    output::print(&text);
}
