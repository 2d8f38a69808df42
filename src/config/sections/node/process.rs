//! Settings of the process: workers, shutdown, upgrades, overload protection and name resolution.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use weir_base::limits::WORKERS_MAX;

use crate::Config;
use crate::reader::declare::{Field, Names, Section as _, Shown, wrong_type};
use crate::reader::fields::{Bytes, DAY, MIB, MINUTE, SECOND};
use crate::reader::macros::{choices, section};
use crate::reader::problem::Reader;
use crate::reader::text::{checked, is_name, refuse};
use crate::reader::units::Refusal;
use crate::reader::value::{Data, Value};

/// The highest CPU number that the kernel supports (`CPU_SETSIZE`).
pub(crate) const CPU_MAX: usize = 1023;

/// The threads that serve traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Workers {
    /// One pinned worker for each CPU that this process may run on.
    Auto,
    /// One pinned worker for each of these CPUs.
    Cpus(Vec<usize>),
    /// This number of workers, on the first CPUs that this process may run on.
    Count(usize),
}

impl Field for Workers {
    type Rule = ();

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        let fix = format!("write \"auto\", a number from 1 to {WORKERS_MAX}, or a list of CPUs");
        match &value.data {
            Data::Text(word) if word == "auto" => Some(Workers::Auto),
            Data::Integer(_) => {
                usize::read(value, Some(&(1..=WORKERS_MAX)), reader).map(Workers::Count)
            }
            Data::List(items) if (1..=WORKERS_MAX).contains(&items.len()) => {
                let mut cpus = Vec::new();
                for item in items {
                    let cpu = usize::read(item, Some(&(0..=CPU_MAX)), reader)?;
                    if cpus.contains(&cpu) {
                        let what = format!("CPU {cpu} is in the list twice");
                        reader.error(item.place, what, "remove one: each CPU runs one worker");
                    }
                    cpus.push(cpu);
                }
                Some(Workers::Cpus(cpus))
            }
            Data::List(items) => {
                let what = format!("{} workers are out of range", items.len());
                reader.error(value.place, what, fix);
                None
            }
            Data::Text(word) => {
                reader.error(value.place, format!("unknown value {word:?}"), fix);
                None
            }
            _ => wrong_type(value, "\"auto\", a number or a list", "\"auto\"", reader),
        }
    }

    fn show(&self, _: &Names<'_>) -> Option<Shown> {
        Some(match self {
            Workers::Auto => Shown::text("auto"),
            Workers::Cpus(cpus) => {
                let cpus: Vec<i64> = cpus.iter().map(|cpu| *cpu as i64).collect();
                Shown::Value(cpus.into())
            }
            Workers::Count(count) => Shown::Value((*count as i64).into()),
        })
    }

    fn placeholder() -> Self {
        Workers::Auto
    }
}

/// Checks the name of a user, which may be followed by a colon and a group.
pub(crate) fn user(text: &str) -> Result<Arc<str>, Refusal> {
    let is_valid = text.splitn(2, ':').all(is_name);
    let fix = "write a user, or a user and a group, such as \"weir\" or \"weir:ssl-cert\"";
    checked(text, is_valid, "is not a user", fix)
}

/// Checks that no worker runs on the CPU of the control thread.
pub(crate) fn check_control_cpu(config: &Config, root: &Value<'_>, reader: &mut Reader<'_>) {
    if let (Some(cpu), Some(written)) = (config.control_cpu, root.get("control_cpu"))
        && matches!(&config.workers, Workers::Cpus(cpus) if cpus.contains(&cpu))
    {
        let what = format!("CPU {cpu} has a worker");
        let fix = "remove it from workers, or name another CPU";
        reader.error(written.place, what, fix);
    }
}

choices! {
    pub enum IoChoice {
        /// io_uring if this machine supports all that weir needs of it (Linux 6.6), else epoll.
        Auto = "auto",
        /// io_uring; weir does not start without it.
        IoUring = "io_uring",
        /// epoll, as HAProxy and nginx use it.
        Epoll = "epoll",
    }
}

section! {
    /// How the process stops.
    pub struct Shutdown {
        /// How long requests in flight may take to finish after a signal to stop; "0s" aborts them
        /// at once. An upgrade does not abort them.
        drain_timeout: Duration = 30 * SECOND, in Duration::ZERO..=DAY;
        /// How long idle client connections stay open during a drain. A request that arrives in
        /// this time is answered, and the response announces that the connection closes. "0s"
        /// closes idle connections at once.
        drain_idle_timeout: Duration = SECOND, in Duration::ZERO..=DAY;
    }
}

section! {
    /// Upgrades without losing a connection: on SIGUSR2 weir starts its program again, and the new
    /// process takes over; `weir run --takeover` starts the takeover from the new process. The new
    /// process reads its own configuration, which may have different workers and listeners.
    pub struct Upgrade {
        /// A unix socket at which `weir run --takeover` finds the running weir. Both processes must
        /// run as the same user, or the new one as root. An upgrade by SIGUSR2 does not need this
        /// socket.
        socket: Option<PathBuf>, like "/run/weir/upgrade.sock";
        /// How long the new process may take until it serves. If it takes longer, the old process
        /// continues as before.
        timeout: Duration = 60 * SECOND, in SECOND..=DAY;
        /// How long requests, TCP sessions and tunnels may stay open in the old process after the
        /// new one has taken over. By default there is no limit, as in HAProxy and nginx. Idle HTTP
        /// connections are closed after the drain_timeout of [shutdown].
        drain_timeout: Option<Duration>, in Duration::ZERO..=DAY;
    }
}

section! {
    /// What the node does when it runs out of client connections, file descriptors or memory. Each
    /// action below begins as soon as one of these resources reaches the given percentage of its
    /// limit. `/v1/status` and the metrics weir_overload_* report the usage and what was shed.
    pub struct Overload {
        /// Maximum client connections, over all listeners and workers.
        connections_max: Option<u32>, in 1..=100_000_000;
        /// Maximum memory of the process. The limit of its cgroup (a container, a systemd unit)
        /// always applies as well.
        memory_max: Option<Bytes>, in 32 * MIB..=i64::MAX as u64;
        /// Maximum percentage of time in which a task in the cgroup waits for memory, as the kernel
        /// reports it (PSI).
        memory_pressure_max: Option<u32>, in 1..=100;
        /// From this percentage on, responses close their connections (Connection: close).
        disable_keepalive_at: Option<u32> = Some(85), in 10..=100;
        /// From this percentage on, idle connections are closed until the usage falls: first unused
        /// backend connections, then clients and TCP relays that were silent for idle_min, the
        /// longest silent first.
        close_idle_at: Option<u32> = Some(90), in 10..=100;
        /// From this percentage on, new connections are rejected. "none" turns this action off, and
        /// likewise the two above.
        reject_at: Option<u32> = Some(95), in 10..=100;
        /// An action ends this many percentage points below its threshold.
        hysteresis: u32 = 5, in 0..=9;
        /// A connection counts as idle only after this time without traffic.
        idle_min: Duration = SECOND, in Duration::ZERO..=DAY;
        /// How HTTP listeners reject new connections. From half-way between reject_at and 100 on,
        /// they are always reset, as on TCP listeners.
        reject_with: RefuseWith = RefuseWith::Unavailable;
    }
}

choices! {
    /// How an HTTP listener rejects a connection; a TCP listener always resets it.
    pub enum RefuseWith {
        /// The first request of the connection gets 503.
        Unavailable = "503",
        /// The connection is reset before a request is read.
        Reset = "reset",
    }
}

section! {
    /// Backends given by host name. Each address of a name becomes one backend. A name is resolved
    /// again when its TTL expires; while it does not resolve, its last known addresses stay in use.
    pub struct Dns {
        /// Who resolves names. SRV records always come from DNS servers.
        resolver: DnsResolver = DnsResolver::Dns;
        /// Servers to use instead of those in /etc/resolv.conf: IP addresses, with a port unless it
        /// is 53.
        servers: Vec<SocketAddr>, as server, distinct 8, like ["127.0.0.1:53"];
        /// Longest time until a name is resolved again, whatever its TTL.
        refresh: Duration = 30 * SECOND, in SECOND..=DAY;
        /// Shortest time until a name is resolved again. A failed lookup is retried after min_ttl,
        /// then after twice that, and so on up to refresh.
        min_ttl: Duration = SECOND, in SECOND / 10..=DAY;
        /// Maximum time to wait for the answer to a query. After half of it the query is sent
        /// again, in case it was lost. This key replaces the timeout in /etc/resolv.conf.
        timeout: Duration = 5 * SECOND, in SECOND / 10..=MINUTE;
    }
    then check_dns
}

choices! {
    /// The source of addresses.
    pub enum DnsResolver {
        /// /etc/hosts, then the servers of /etc/resolv.conf; both are read again when they change.
        Dns = "dns",
        /// getaddrinfo, with every module of nsswitch.conf. It reports no TTL, so names are
        /// resolved again after refresh.
        System = "system",
    }
}

fn check_dns(dns: &mut Dns, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if let (Some(written), true) = (
        keys.get("min_ttl").or(keys.get("refresh")),
        dns.min_ttl > dns.refresh,
    ) {
        let fix = "write a refresh of at least min_ttl (default: 1s)";
        reader.error(written.place, "min_ttl is longer than refresh", fix);
    }
    if dns.resolver == DnsResolver::System {
        let what = "applies only to resolver = \"dns\"";
        let fix = "remove it, or write resolver = \"dns\"";
        dns.refuse("servers", keys, what, fix, reader);
    }
}

/// Parses the address of a DNS server.
fn server(text: &str) -> Result<SocketAddr, Refusal> {
    let ip = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53));
    match ip.or_else(|_| text.parse::<SocketAddr>()) {
        Ok(server) if server.port() == 0 || server.ip().is_unspecified() => refuse(
            "is not the address of a server",
            "write the address of the server, such as \"127.0.0.1:53\"",
        ),
        Ok(server) => Ok(server),
        Err(_) => refuse(
            "is not an IP address",
            "write an IP address, with a port unless it is 53: \"127.0.0.1:5353\"",
        ),
    }
}
