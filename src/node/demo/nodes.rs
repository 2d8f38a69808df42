//! `weir demo --nodes N`: the same clients and backends with several nodes, which share a store in
//! memory and communicate over the loopback interface, as nodes on several machines would.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;

use weir_admin::random_token;
use weir_cli::{Demo, Exit, output};
use weir_control::startup::setup::ReadyNode;

use super::configuration::{NodeAddresses, configuration};
use super::stage::Stage;

/// Runs the demo until Ctrl-C.
pub(super) fn run(demo: &Demo, count: u8, mut stage: Stage) -> io::Result<Exit> {
    let files = prepare(demo, count, &mut stage)?;
    Ok(crate::show_several(&files, |readies| {
        begin(&readies, &stage)
    }))
}

/// Writes a configuration file for each node.
fn prepare(demo: &Demo, count: u8, stage: &mut Stage) -> io::Result<Vec<PathBuf>> {
    let key = stage.path("cluster.key");
    fs::write(&key, random_token()?)?;
    let listen = demo.listen.map_or_else(|| stage.reserve_port(), Ok)?;
    let secure = stage.reserve_port()?;
    let peers = cluster_addresses(count)?;
    let mut files = Vec::new();
    for (number, bind) in (1..).zip(&peers) {
        let addresses = NodeAddresses {
            listen,
            secure,
            admin: stage.reserve_port()?,
            socket: stage.socket(&format!("n{number}")),
        };
        let mut text = configuration(stage, &addresses, count)?;
        let _ = write!(
            text,
            "\n[cluster]\nnode = \"n{number}\"\nbind = \"{bind}\"\nseeds = [\"{}\"]\n\
             key_file = {key:?}\n",
            peers[0]
        );
        let file = stage.path(&format!("weir-{number}.toml"));
        fs::write(&file, text)?;
        files.push(file);
    }
    Ok(files)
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

fn begin(readies: &[ReadyNode], stage: &Stage) {
    let Some(traffic) = readies.first().and_then(|ready| stage.start_traffic(ready)) else {
        return;
    };
    traffic.calm_down();
    let proxy = traffic.proxy();
    let count = readies.len();
    let shell = stage.shell("n1");
    let export = shell.export_line();
    let last = shell.path(&format!("n{count}.sock"));
    let links = readies
        .iter()
        .filter_map(|ready| ready.login_link.as_deref());
    let dashboards = links.collect::<Vec<_>>().join("\n  ");
    output::print(&format!(
        "\
weir demo is ready: 5 sites behind {count} nodes with one store at http://{proxy}
The clients and backends are simulated in this process. The nodes are real ones.

The dashboards of the nodes (each link works for one login):
  {dashboards}

Things to try:

  {export}

  # Any node responds: the kernel spreads the connections.
  curl http://{proxy}/

  # Make a change on n{count}, and see on n1 that all nodes have it.
  weir ctl --admin {last} group set web retries=2 --wait=cluster
  weir ctl node list

Press Ctrl-C to stop.
"
    ));
}
