//! The arguments of `weir bench`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

const AFTER: &str = "\
Examples:
  weir bench serve 127.0.0.1:9000 &                       respond to every request
  weir bench http http://127.0.0.1:9000/ -c 64 -d 10      as many requests as possible
  weir bench http http://127.0.0.1:9000/ -c 64 --rate 20000
                                                          a fixed rate, regardless of responses
  weir bench http http://127.0.0.1:8080/ --rate 10000 --backend 127.0.0.1:9001
                                                          latency added by the proxy in between
  weir bench tcp 127.0.0.1:9001 -c 15000 --active 1 --rate 500 --source 127.0.1.0/24

With --rate, requests are sent on a schedule, and latency is measured from the scheduled time even
if a request is sent late (this avoids coordinated omission). Without it, each connection sends its
next request as soon as it has the response.";

/// Arguments of `weir bench`.
#[derive(Args, Clone, Debug)]
#[command(after_help = AFTER)]
pub struct Bench {
    /// The kind of benchmark
    #[command(subcommand)]
    pub kind: BenchKind,
}

/// The kinds of benchmark.
#[derive(Clone, Debug, Subcommand)]
pub enum BenchKind {
    /// Send HTTP/1.1 requests
    Http(BenchHttp),
    /// Send GET requests over HTTP/3, without verifying the certificate
    Http3(BenchHttp3),
    /// Send messages over TCP and wait until the same number of bytes returns
    Tcp(BenchTcp),
    /// Respond to every request, or echo all bytes, and count them
    Serve(BenchServe),
}

/// Arguments of `weir bench http`.
#[derive(Args, Clone, Debug)]
pub struct BenchHttp {
    /// Target, http://HOST[:PORT]/PATH; connections use several targets in turn
    #[arg(required = true, value_name = "URL")]
    pub url: Vec<String>,
    /// Request method
    #[arg(short = 'X', long, default_value = "GET", value_name = "METHOD")]
    pub method: String,
    /// Additional header field; may be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE")]
    pub fields: Vec<String>,
    /// Size of the request body in bytes
    #[arg(long, default_value_t = 0, value_name = "BYTES")]
    pub body: usize,
    /// Open a new connection for each request
    #[arg(long)]
    pub close: bool,
    /// The load.
    #[command(flatten)]
    pub load: BenchLoad,
}

/// Arguments of `weir bench http3`.
#[derive(Args, Clone, Debug)]
pub struct BenchHttp3 {
    /// Target, https://HOST[:PORT]/PATH
    #[arg(value_name = "URL")]
    pub url: String,
    /// Number of connections
    #[arg(short, long, default_value_t = 100, value_name = "NUMBER")]
    pub connections: usize,
    /// Number of concurrent requests on each connection; 0 leaves the connections idle
    #[arg(short = 'm', long, default_value_t = 1, value_name = "NUMBER")]
    pub streams: usize,
    /// Duration in seconds, once all connections are open
    #[arg(short, long, default_value_t = 10.0, value_name = "SECONDS")]
    pub duration: f64,
    /// End earlier, as soon as standard input ends
    #[arg(long)]
    pub until_eof: bool,
    /// Open a new connection for each request
    #[arg(long)]
    pub close: bool,
    /// Print the results as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `weir bench tcp`.
#[derive(Args, Clone, Debug)]
pub struct BenchTcp {
    /// Target, ADDRESS:PORT; connections use several targets in turn
    #[arg(required = true, value_name = "ADDRESS")]
    pub address: Vec<String>,
    /// Size of a message in bytes
    #[arg(long, default_value_t = 64, value_name = "BYTES")]
    pub bytes: usize,
    /// Open a new connection for each message
    #[arg(long)]
    pub close: bool,
    /// The load.
    #[command(flatten)]
    pub load: BenchLoad,
}

/// Options for generating load.
#[derive(Args, Clone, Debug)]
pub struct BenchLoad {
    /// Number of connections, over all threads
    #[arg(short, long, default_value_t = 100, value_name = "NUMBER")]
    pub connections: usize,
    /// Number of threads
    #[arg(short, long, default_value_t = 1, value_name = "NUMBER")]
    pub threads: usize,
    /// CPUs to pin the threads to, in turn [default: not pinned]
    #[arg(long, value_delimiter = ',', value_name = "CPU")]
    pub cpus: Vec<usize>,
    /// Duration in seconds, once all connections are open; 0 only connects
    #[arg(short, long, default_value_t = 10.0, value_name = "SECONDS")]
    pub duration: f64,
    /// Seconds at the start of the run to exclude from the results
    #[arg(long, default_value_t = 0.0, value_name = "SECONDS")]
    pub warmup: f64,
    /// Requests per second, over all threads (open loop)
    #[arg(short, long, value_name = "NUMBER")]
    pub rate: Option<f64>,
    /// Percentage of connections that send requests; the others stay idle
    #[arg(long, default_value_t = 100.0, value_name = "PERCENT")]
    pub active: f64,
    /// New connections per second at the start [default: no limit]
    #[arg(long, value_name = "NUMBER")]
    pub connect_rate: Option<f64>,
    /// Maximum number of connections being established at once, per thread
    #[arg(long, default_value_t = 512, value_name = "NUMBER")]
    pub connect_burst: usize,
    /// Source addresses, used in turn: an address or a prefix such as 127.0.1.0/24
    #[arg(long, value_name = "ADDRESS")]
    pub source: Vec<String>,
    /// Timeout in seconds for a response and for a connection attempt
    #[arg(long, default_value_t = 10.0, value_name = "SECONDS")]
    pub timeout: f64,
    /// Also run the backend, at this address and in the same thread, which never sleeps: the
    /// result is the latency of the proxy in between, without scheduling delays
    #[arg(long, value_name = "ADDRESS")]
    pub backend: Option<SocketAddr>,
    /// Print "ready" once connected and wait for a line on stdin; at the end print "done", keep all
    /// connections open and wait for another line
    #[arg(long)]
    pub steps: bool,
    /// Print the results as JSON
    #[arg(long)]
    pub json: bool,
    /// Also write the JSON to this file
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
}

/// Arguments of `weir bench serve`.
#[derive(Args, Clone, Debug)]
pub struct BenchServe {
    /// Address to listen on
    #[arg(value_name = "ADDRESS")]
    pub address: SocketAddr,
    /// Echo all bytes instead of responding to HTTP requests
    #[arg(long)]
    pub echo: bool,
    /// Size of a response body in bytes
    #[arg(long, default_value_t = 2, value_name = "BYTES")]
    pub body: usize,
    /// Number of threads
    #[arg(short, long, default_value_t = 1, value_name = "NUMBER")]
    pub threads: usize,
    /// CPUs to pin the threads to, in turn [default: not pinned]
    #[arg(long, value_delimiter = ',', value_name = "CPU")]
    pub cpus: Vec<usize>,
}
