//! The arguments of `weir import`.

use std::path::PathBuf;

use clap::Args;

use super::Url;

const AFTER: &str = "\
The report lists each directive that is missing or different, with its line. Where an access rule
cannot be carried over, its requests are rejected.

Examples:
  weir import /etc/nginx/nginx.conf -o /etc/weir/weir.toml --split
  weir import /etc/haproxy/haproxy.cfg > weir.toml
  kubectl get ingresses,ingressclasses,services -A -o yaml | weir import -
  weir import nginx.conf --config weir.toml --log access.log --host example.org
  weir import nginx.conf --compare http://127.0.0.1 --with http://127.0.0.1:8080 --log access.log

Exit codes:
  0  nothing is missing; with --log or --compare: nothing differs
  1  something is missing, or differs
  2  the command line or a file is invalid, or a proxy does not respond";

/// Arguments of `weir import`.
#[derive(Args, Clone, Debug)]
#[command(after_help = AFTER)]
pub struct ImportArgs {
    /// The main file of nginx, or the files and directories that HAProxy gets with -f; or
    /// Kubernetes manifests (.yaml, .json, - for standard input), for a report on their Ingresses
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Write the configuration to this new file, and the report to standard output [default: the
    /// configuration to standard output, the report to standard error]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Write each site to a file of its own, in the directory sites beside --output
    #[arg(long, requires = "output")]
    pub split: bool,
    /// Also report routine differences, and the directives that are not needed
    #[arg(long)]
    pub all: bool,
    /// Ask the new configuration about each request in this access log, without sending it:
    /// combined, vhost_combined, httplog or JSON; - is standard input
    #[arg(long, value_name = "FILE", group = "source")]
    pub log: Option<PathBuf>,
    /// Host of the requests that have none in the log or list
    #[arg(long, value_name = "NAME", requires = "source")]
    pub host: Option<String>,
    /// Test this configuration of weir, which may be edited, instead of a fresh import
    #[arg(short, long, value_name = "FILE", requires = "source")]
    pub config: Option<PathBuf>,
    /// Send the GET and HEAD requests of --log or --requests to the old proxy at this address and
    /// to weir, and compare the responses. Certificates are not verified
    #[arg(long, value_name = "URL", requires = "source", value_parser = proxy_address)]
    pub compare: Option<Url>,
    /// Address of the running weir [default: its first listener, on this machine]
    #[arg(long, value_name = "URL", requires = "compare", value_parser = proxy_address)]
    pub with: Option<Url>,
    /// File with a path or URL in each line, for --compare
    #[arg(long, value_name = "FILE", requires = "compare", group = "source")]
    pub requests: Option<PathBuf>,
    /// Maximum number of requests a second to each proxy
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 10,
        requires = "compare"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Maximum number of requests to each proxy; none is sent twice
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 1000,
        requires = "compare"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
}

fn proxy_address(text: &str) -> Result<Url, &'static str> {
    let url = text.parse::<Url>().ok();
    url.filter(|url| !url.host.is_empty() && url.path == "/")
        .ok_or("write http://HOST:PORT or https://HOST:PORT")
}
