//! Validates the command line of the generator.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use weir_balance::backends::source_addresses::SourceAddresses;
use weir_base::limits::BUFFER_BYTES;
use weir_cli::{BenchHttp, BenchLoad, BenchTcp};
use weir_http::Method;

use crate::load::{Orders, Target};
use crate::response_reader::Expected;

/// A validated run.
pub(super) struct RunOptions {
    /// `http` or `tcp`.
    pub(super) kind: &'static str,
    /// The options as given.
    pub(super) load: BenchLoad,
    /// Settings of each thread.
    pub(super) orders: Vec<Orders>,
}

impl RunOptions {
    /// Prepares a run with HTTP requests.
    ///
    /// # Errors
    /// Returns a message if the command line is invalid.
    pub(super) fn http(http: &BenchHttp) -> Result<RunOptions, String> {
        let targets = http
            .url
            .iter()
            .map(|url| {
                let (host, path) = split(url)?;
                let mut request = format!("{} {path} HTTP/1.1\r\nHost: {host}\r\n", http.method);
                for field in &http.fields {
                    if !field.contains(':') || field.contains(['\r', '\n']) {
                        return Err(format!(
                            "{field:?} is not a header field; write NAME: VALUE"
                        ));
                    }
                    request.push_str(field);
                    request.push_str("\r\n");
                }
                if http.close {
                    request.push_str("Connection: close\r\n");
                }
                if http.body > 0 {
                    request.push_str(&format!("Content-Length: {}\r\n", http.body));
                }
                request.push_str("\r\n");
                let mut request = request.into_bytes();
                request.resize(request.len() + http.body, b'x');
                target(host, request)
            })
            .collect::<Result<Vec<_>, _>>()?;
        let method = match http.method.as_str() {
            "HEAD" => Method::Head,
            "CONNECT" => return Err("CONNECT is not supported: its response never ends".to_owned()),
            _ => Method::Get,
        };
        let expected = Expected::Response(method);
        RunOptions::new("http", &http.load, targets, expected, http.close)
    }

    /// Prepares a run that sends bytes and expects them back.
    ///
    /// # Errors
    /// Returns a message if the command line is invalid.
    pub(super) fn tcp(tcp: &BenchTcp) -> Result<RunOptions, String> {
        if tcp.bytes == 0 {
            return Err("messages need at least one byte; --duration 0 only connects".to_owned());
        }
        let targets = tcp
            .address
            .iter()
            .map(|address| target(address, vec![b'x'; tcp.bytes]))
            .collect::<Result<Vec<_>, _>>()?;
        let expected = Expected::Bytes(tcp.bytes);
        RunOptions::new("tcp", &tcp.load, targets, expected, tcp.close)
    }

    fn new(
        kind: &'static str,
        load: &BenchLoad,
        targets: Vec<Target>,
        expected: Expected,
        close: bool,
    ) -> Result<RunOptions, String> {
        judge(load)?;
        let sources = sources(&load.source)?;
        let threads = load.threads;
        let active = (load.connections as f64 * load.active / 100.0).ceil() as usize;
        let targets: Arc<[Target]> = targets.into();
        let orders = (0..threads).map(|index| Orders {
            targets: Arc::clone(&targets),
            expected,
            close,
            connections: part(load.connections, index, threads),
            active: part(active, index, threads).min(part(load.connections, index, threads)),
            place: (index, threads),
            rate: load.rate.map(|rate| rate / threads as f64),
            duration: nanos(load.duration),
            warmup: nanos(load.warmup),
            connect_rate: load.connect_rate.map(|rate| rate / threads as f64),
            connect_burst: load.connect_burst.max(1),
            sources: sources.clone(),
            timeout: nanos(load.timeout),
        });
        Ok(RunOptions {
            kind,
            load: load.clone(),
            orders: orders.collect(),
        })
    }
}

fn nanos(seconds: f64) -> u64 {
    (seconds * 1e9) as u64
}

fn judge(load: &BenchLoad) -> Result<(), String> {
    let problem = if load.connections == 0 {
        "--connections must be at least 1"
    } else if !(1..=load.connections).contains(&load.threads) {
        "--threads must be at least 1 and at most --connections"
    } else if load.backend.is_some() && load.threads > 1 {
        "--backend works with a single thread only: omit --threads"
    } else if [load.rate, load.connect_rate]
        .into_iter()
        .flatten()
        .any(|rate| !(rate > 0.0 && rate.is_finite()))
    {
        "a rate must be greater than 0"
    } else if !(load.active > 0.0 && load.active <= 100.0) {
        "--active is a percentage: greater than 0, at most 100"
    } else if !(0.0..=86_400.0).contains(&load.duration) {
        "--duration must be at most one day"
    } else if !(0.0..=load.duration).contains(&load.warmup) {
        "--warmup must not be longer than --duration"
    } else if !(0.001..=3600.0).contains(&load.timeout) {
        "--timeout must be between one millisecond and one hour"
    } else {
        return Ok(());
    };
    Err(problem.to_owned())
}

/// Returns the part of `whole` for the thread at `index`, if `of` threads share it evenly.
fn part(whole: usize, index: usize, of: usize) -> usize {
    whole / of + usize::from(index < whole % of)
}

/// Splits a URL into host (with port) and path.
fn split(url: &str) -> Result<(&str, &str), String> {
    let rest = url
        .strip_prefix("http://")
        .ok_or_else(|| format!("{url:?} is not a URL; write http://HOST:PORT/PATH"))?;
    let end = rest.find('/').unwrap_or(rest.len());
    let (host, path) = rest.split_at(end);
    let path = if path.is_empty() { "/" } else { path };
    if path.bytes().any(|byte| byte <= b' ' || byte == 127) {
        return Err(format!("{url:?} has a space in its path"));
    }
    Ok((host, path))
}

fn target(host: &str, request: Vec<u8>) -> Result<Target, String> {
    if request.len() > BUFFER_BYTES {
        let bytes = request.len();
        return Err(format!(
            "the request has {bytes} bytes; at most {BUFFER_BYTES} are allowed"
        ));
    }
    let with_port = match host.parse::<IpAddr>() {
        Ok(address) => SocketAddr::new(address, 80).to_string(),
        Err(_) if !host.rsplit(']').next().unwrap_or(host).contains(':') => format!("{host}:80"),
        Err(_) => host.to_owned(),
    };
    let addresses = with_port.to_socket_addrs();
    let found = addresses
        .map_err(|error| format!("{host:?}: {error}"))?
        .next();
    let address = found.ok_or_else(|| format!("{host:?} has no address"))?;
    Ok(Target { address, request })
}

fn sources(written: &[String]) -> Result<SourceAddresses, String> {
    let prefixes: Vec<(IpAddr, u8)> = written
        .iter()
        .map(|text| {
            let (address, bits) = match text.split_once('/') {
                Some((address, bits)) => (address, bits.parse::<u8>().ok()),
                None => (&**text, Some(128)),
            };
            let address = address.parse::<IpAddr>().ok();
            address
                .zip(bits)
                .map(|(address, bits)| {
                    (
                        address,
                        if address.is_ipv4() {
                            bits.min(32)
                        } else {
                            bits
                        },
                    )
                })
                .ok_or_else(|| format!("{text:?} is neither an address nor a prefix"))
        })
        .collect::<Result<_, String>>()?;
    Ok(SourceAddresses::from_prefixes(prefixes.into_iter()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use weir_cli::{BenchKind, Cli, Command};

    fn parse(line: &str) -> Result<RunOptions, String> {
        let cli = Cli::try_parse_from(line.split(' ')).map_err(|error| error.to_string())?;
        let Command::Bench(bench) = cli.command else {
            return Err("no bench".to_owned());
        };
        match bench.kind {
            BenchKind::Http(http) => RunOptions::http(&http),
            BenchKind::Tcp(tcp) => RunOptions::tcp(&tcp),
            BenchKind::Serve(_) | BenchKind::Http3(_) => Err("another command".to_owned()),
        }
    }

    #[test]
    fn threads_share_connections_and_rates() {
        let line = "weir bench http http://127.0.0.1:81/a -c 10 -t 4 --rate 100 --active 50";
        let options = parse(line).unwrap();
        let each: Vec<_> = options
            .orders
            .iter()
            .map(|it| (it.connections, it.active))
            .collect();
        assert_eq!(each, [(3, 2), (3, 1), (2, 1), (2, 1)]);
        assert!(options.orders.iter().all(|it| it.rate == Some(25.0)));
        let target = &options.orders[0].targets[0];
        assert_eq!(target.address, "127.0.0.1:81".parse().unwrap());
        let request = "GET /a HTTP/1.1\r\nHost: 127.0.0.1:81\r\n\r\n";
        assert_eq!(target.request, request.as_bytes());
    }

    #[test]
    fn port_defaults_to_80_and_a_source_prefix_is_all_its_addresses() {
        let options = parse("weir bench http http://[::1] --source 127.0.1.0/24").unwrap();
        let orders = &options.orders[0];
        assert_eq!(orders.targets[0].address, "[::1]:80".parse().unwrap());
        assert_eq!(orders.sources.count(true), 254);
    }

    #[test]
    fn invalid_options_are_reported() {
        for (line, words) in [
            ("weir bench http 127.0.0.1:80", "not a URL"),
            ("weir bench http http://127.0.0.1:1/ -c 0", "--connections"),
            ("weir bench http http://127.0.0.1:1/ -c 1 -t 2", "--threads"),
            (
                "weir bench http http://127.0.0.1:1/ -t 2 --backend 127.0.0.1:2",
                "--backend",
            ),
            ("weir bench http http://127.0.0.1:1/ --rate 0", "rate"),
            ("weir bench http http://127.0.0.1:1/ --active 0", "--active"),
            (
                "weir bench http http://127.0.0.1:1/ -H nonsense",
                "header field",
            ),
            (
                "weir bench http http://127.0.0.1:1/ --body 99999",
                "at most",
            ),
            ("weir bench tcp 127.0.0.1:1 --bytes 0", "at least one byte"),
            ("weir bench tcp 127.0.0.1:1 --source nowhere", "neither"),
            ("weir bench tcp 127.0.0.1:1 -d 1 --warmup 2", "--warmup"),
        ] {
            let problem = parse(line).err().unwrap_or_default();
            assert!(problem.contains(words), "{line}: {problem:?}");
        }
    }
}
