//! The configuration file of a node of the demo.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use weir_admin::random_token;

use super::stage::{ACCESS_LOG, Stage};

const SITES: &str = r#"
# It has no hosts, so it gets those that no other site has.
[[site]]
name = "shop"
listeners = ["http", "https"]
group = "web"

[[site.route]]
name = "images"
path_prefix = "/images/"
group = "static"

# The next version of the shop.
[[site]]
name = "staging"
hosts = "staging.example"
listeners = "http"
group = "web-v2"

[[site]]
name = "blog"
hosts = "blog.example"
listeners = "http"
group = "static"

[[site]]
name = "search"
hosts = "search.example"
listeners = "http"
group = "search"

[[site]]
name = "api"
hosts = "api.example"
listeners = "http"
shard = "by-tenant"

[[shard]]
name = "by-tenant"
key = { header = "x-tenant" }
hash = { groups = [{ group = "cell-a" }, { group = "cell-b" }, { group = "cell-c" }] }
"#;

/// The addresses of a node. All nodes listen on the same ones for clients.
pub(super) struct NodeAddresses {
    pub(super) listen: SocketAddr,
    /// For TLS.
    pub(super) secure: SocketAddr,
    pub(super) admin: SocketAddr,
    /// The admin socket.
    pub(super) socket: PathBuf,
}

/// Returns the configuration of one of `nodes` nodes.
pub(super) fn configuration(
    stage: &Stage,
    addresses: &NodeAddresses,
    nodes: u8,
) -> io::Result<String> {
    let NodeAddresses {
        listen,
        secure,
        admin,
        socket,
    } = addresses;
    let token = random_token()?;
    let certificate = stage.path("demo.pem");
    let log = stage.path(ACCESS_LOG);
    // Each of several nodes takes one of the CPUs that "auto" finds.
    let workers = if nodes > 1 { "\"auto\"" } else { "1" };
    let shared = if nodes > 1 { "share_port = true\n" } else { "" };
    // The clients connect from that address if it is not a loopback one.
    let own = if listen.ip().is_loopback() || listen.ip().is_unspecified() {
        String::new()
    } else {
        format!(", \"{}\"", listen.ip())
    };
    let groups = groups(stage);
    Ok(format!(
        r#"# Written by `weir demo`; deleted when it exits.
workers = {workers}
hash_seed = 0

[admin]
address = "{admin}"
unix = {socket:?}
token = "{token}"

# Quiet, so that the story is easy to read. For more, run: weir ctl log-level info
[log]
level = "error"

[access_log]
path = {log:?}

[shutdown]
drain_timeout = "5s"

[[listener]]
name = "http"
address = "{listen}"
connections_max = 1000
# The simulated clients send their addresses in X-Forwarded-For.
trusted_proxies = ["127.0.0.0/8", "::1"{own}]
{shared}
[[listener]]
name = "https"
address = "{secure}"
tls = {{}}
{shared}
[[certificate]]
cert_file = {certificate:?}
{SITES}{groups}"#
    ))
}

fn groups(stage: &Stage) -> String {
    let mut text = String::new();
    for backends in stage.backends().chunk_by(|a, b| a.group == b.group) {
        let group = backends[0].group;
        text += &format!("\n[[group]]\nname = \"{group}\"\n");
        if group == "search" {
            text += "requests_max = \"auto\"\n";
        }
        text += "backend = [\n";
        for backend in backends {
            let name = backend.name;
            let address = backend.address;
            text += &format!("  {{ id = \"{name}\", address = \"{address}\" }},\n");
        }
        text += "]\n";
    }
    text
}
