//! Kinds of requests, for traffic in which not all requests are alike.

use super::read::read_work;
use super::section::Section;
use super::traffic::read_rate;
use crate::rng::Work;

/// Requests that behave alike (`[[traffic.kind]]`).
#[derive(Clone, Debug, PartialEq)]
pub struct RequestKind {
    pub name: String,
    pub arrivals: Arrivals,
    /// Time of the first request, in seconds.
    pub at: f64,
    /// Seconds from then on in which requests arrive.
    pub lasts: f64,
    pub work: Work,
    /// The status with which a healthy backend responds.
    pub status: u16,
    pub response: ResponseShape,
    /// Seconds after which a client without a response leaves. Its backend finishes the work,
    /// unless it `cancels`.
    pub patience: Option<f64>,
    /// The number of times a client retries a failed request. Only the last result is recorded.
    pub retries: usize,
    /// Number of keys that only this kind uses, such as its tenants. Without it, keys are drawn as
    /// for ordinary requests.
    pub keys: Option<usize>,
    /// The number of the kind whose URL class it shares; 0 for the ordinary requests.
    pub url: Option<usize>,
    /// Whether the clients are behind a proxy, so that all such kinds have the same key.
    pub proxied: bool,
    /// Whether the requests count for the figures of the whole run.
    pub measured: bool,
}

/// The arrival pattern of one kind of request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Arrivals {
    /// The arrivals of `[traffic]` that no other kind takes.
    Rest,
    /// This share of the arrivals of `[traffic]`.
    Share(f64),
    /// A Poisson process of its own, in requests per second.
    Rate(f64),
    /// Clients that each wait for the end of a response before they send the next request.
    Clients {
        count: usize,
        /// Mean seconds between a response and the next request.
        pause: f64,
    },
    /// All at once.
    Batch {
        count: usize,
        /// If set, the requests go to this many backends in turn, as if the others had joined the
        /// group later.
        backends: Option<usize>,
    },
}

/// The course of a response.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ResponseShape {
    /// The whole response is sent when the work is done.
    Whole,
    /// A long poll: the backend does no work, and responds after a random time.
    Poll {
        /// The longest time in seconds.
        wait: f64,
    },
    /// The head is sent early, and the body until the work is done.
    Stream {
        /// Seconds of work before the head.
        head: f64,
    },
    /// The connection is upgraded when the work is done, and then is idle.
    Upgrade {
        /// Seconds until it is closed.
        open: f64,
    },
}

impl RequestKind {
    /// Returns the kind of the requests that `[traffic]` and `[work]` describe.
    pub(crate) fn ordinary(work: Work, patience: Option<f64>) -> RequestKind {
        RequestKind {
            name: "ordinary".to_owned(),
            arrivals: Arrivals::Rest,
            at: 0.0,
            lasts: f64::INFINITY,
            work,
            status: 200,
            response: ResponseShape::Whole,
            patience,
            retries: 0,
            keys: None,
            url: None,
            proxied: false,
            measured: true,
        }
    }

    /// Returns whether requests of this kind arrive at the time `now`.
    pub(crate) fn is_active(&self, now: f64) -> bool {
        (self.at..self.at + self.lasts).contains(&now)
    }
}

/// The size of the simulated group.
#[derive(Clone, Copy)]
pub(super) struct FleetSize {
    pub(super) backends: usize,
    pub(super) cores: f64,
}

/// Reads a kind. Work and patience default to those of `ordinary`.
pub(super) fn read(
    section: &mut Section<'_, '_>,
    ordinary: &RequestKind,
    fleet: FleetSize,
) -> RequestKind {
    let name = section.string("name", "uploads");
    if name.is_none() {
        section.error("the name is missing", "write name = \"uploads\"");
    }
    let work = section.section("work", read_work).unwrap_or(ordinary.work);
    let kind = RequestKind {
        name: name.unwrap_or_default(),
        arrivals: read_arrivals(section, work, fleet),
        at: section.time("at").unwrap_or(0.0),
        lasts: section.time("lasts").unwrap_or(f64::INFINITY),
        work,
        status: section.count("status", 200..=599).unwrap_or(200) as u16,
        response: read_response(section),
        patience: section.time("patience").or(ordinary.patience),
        retries: section.count("retries", 0..=100).unwrap_or(0),
        keys: section.count("keys", 1..=100_000_000),
        url: section.count("url", 0..=63),
        proxied: section.boolean("proxied").unwrap_or(false),
        measured: section.boolean("measured").unwrap_or(true),
    };
    if kind.retries > 0 && matches!(kind.arrivals, Arrivals::Clients { .. }) {
        let what = "clients and retries exclude each other";
        section.error(what, "remove retries: these clients keep sending");
    }
    kind
}

fn read_arrivals(section: &mut Section<'_, '_>, work: Work, fleet: FleetSize) -> Arrivals {
    let share = section.number("share", 0.0..=1.0).map(Arrivals::Share);
    let full = fleet.cores / work.mean();
    let rate = read_rate(section, ["rate", "load"], full).map(Arrivals::Rate);
    let clients = section.count("clients", 1..=1_000_000).map(|count| {
        // Without a pause, time would stand still while a client's requests are rejected.
        let pause = section.time("pause").unwrap_or(0.001).max(1e-6);
        Arrivals::Clients { count, pause }
    });
    let batch = section.count("count", 1..=1_000_000).map(|count| {
        let most = i64::try_from(fleet.backends).unwrap_or(i64::MAX);
        let backends = section.count("backends", 1..=most);
        Arrivals::Batch { count, backends }
    });
    let mut written = [share, rate, clients, batch].into_iter().flatten();
    let first = written.next();
    if first.is_none() || written.next().is_some() {
        let what = "exactly one of share, rate, load, clients and count is needed";
        section.error(what, "write share = 0.1, or rate = 100");
    }
    first.unwrap_or(Arrivals::Share(0.0))
}

fn read_response(section: &mut Section<'_, '_>) -> ResponseShape {
    let poll = section
        .time("poll")
        .map(|wait| ResponseShape::Poll { wait });
    let stream = section
        .time("head")
        .map(|head| ResponseShape::Stream { head });
    let upgrade = section
        .time("upgrade")
        .map(|open| ResponseShape::Upgrade { open });
    let mut written = [poll, stream, upgrade].into_iter().flatten();
    let first = written.next();
    if written.next().is_some() {
        let what = "poll, head and upgrade exclude each other";
        section.error(what, "keep one of them");
    }
    first.unwrap_or(ResponseShape::Whole)
}
