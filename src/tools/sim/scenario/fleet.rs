//! Simulated backends: their capacity, contention and failures.

use weir_config::problem::Reader;

use super::section::Section;
use super::values::{count, number, number_if, time, time_if, word};
use crate::server::Discipline;

/// A number of identical backends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BackendBatch {
    pub count: usize,
    pub weight: u16,
    /// Number of cores of each backend.
    pub capacity: f64,
    /// The capacity is multiplied by this while there is no contention: with 2, a backend has twice
    /// as many cores.
    pub room: f64,
    /// Speed of one core.
    pub speed: f64,
    /// The scheduling of jobs on the cores.
    pub discipline: Discipline,
    /// Maximum number of jobs; a further one is answered with 503 at once.
    pub jobs_max: Option<usize>,
    /// Maximum number of concurrent requests from the balancer (`requests_max`).
    pub requests_max: Option<usize>,
    /// Contention by other processes on the same machine.
    pub contention: Option<Contention>,
    /// Cold start: the initial speed factor, and the seconds until full speed.
    pub cold: Option<(f64, f64)>,
}

impl BackendBatch {
    /// Returns the work that each of these backends does per second if it is always busy and
    /// nothing else uses its cores.
    pub(super) fn throughput(&self) -> f64 {
        let cores = self.capacity * self.room;
        match self.discipline {
            Discipline::Queue => cores * self.speed,
            Discipline::Sharing => cores,
        }
    }
}

/// Contention for the same cores. While it lasts, only a random share of speed and capacity is
/// left, and `room` does not apply.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Contention {
    /// Share of the time in which a backend is affected, and so the share of backends that are
    /// affected at any time.
    pub share: f64,
    /// Lowest remaining share.
    pub low: f64,
    /// Highest remaining share.
    pub high: f64,
    /// Mean duration in seconds.
    pub lasts: f64,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Outage {
    pub kind: OutageKind,
    /// The affected backends or nodes.
    pub who: Who,
    /// Start in seconds.
    pub at: f64,
    /// Duration in seconds.
    pub lasts: f64,
    /// Interval in seconds after which the failure repeats on other backends or nodes.
    pub every: Option<f64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum OutageKind {
    /// Connections are refused, and requests in flight are lost.
    Crash,
    /// The backend responds without doing any work: with errors, or with a default page.
    Errors {
        status: u16,
        /// Seconds until the response.
        after: f64,
        /// Share of the requests that fail.
        portion: f64,
    },
    /// The backend accepts everything and never responds.
    Hang,
    /// A node of weir is lost with its requests in flight.
    Node,
    /// Cores are lost, and the others keep their speed.
    Shrink {
        /// The share of the cores that is left.
        factor: f64,
    },
    /// Speed and capacity are reduced.
    Slow {
        /// The share of speed and capacity that is left.
        factor: f64,
    },
}

/// The affected backends or nodes.
#[derive(Clone, Debug, PartialEq)]
pub enum Who {
    /// This number, chosen at random.
    Any(usize),
    /// The ones with these indices.
    These(Vec<usize>),
}

pub(super) fn read_backends(mut section: Section<'_>, problems: &mut Reader<'_>) -> BackendBatch {
    let words = [
        ("sharing", Discipline::Sharing),
        ("queue", Discipline::Queue),
    ];
    let cold_speed = number_if(&mut section, "cold_speed", 0.001..=1.0, problems);
    let cold_time = time(&mut section, "cold_time", 10.0, problems).max(0.001);
    let backends = BackendBatch {
        count: count(&mut section, "count", 1, 1..=10_000, problems),
        weight: count(&mut section, "weight", 1, 1..=1000, problems) as u16,
        capacity: number(&mut section, "capacity", 1.0, 0.001..=10_000.0, problems),
        room: number(&mut section, "room", 1.0, 0.001..=1000.0, problems),
        speed: number(&mut section, "speed", 1.0, 0.001..=1000.0, problems),
        discipline: word(&mut section, "discipline", &words, problems)
            .unwrap_or(Discipline::Sharing),
        jobs_max: max_if(&mut section, "jobs_max", problems),
        requests_max: max_if(&mut section, "requests_max", problems),
        contention: section
            .section("contention", problems)
            .map(|section| read_contention(section, problems)),
        cold: cold_speed.map(|speed| (speed, cold_time)),
    };
    section.finish(problems);
    backends
}

fn max_if(
    section: &mut Section<'_>,
    key: &'static str,
    problems: &mut Reader<'_>,
) -> Option<usize> {
    let max = number_if(section, key, 1.0..=1_000_000.0, problems);
    max.map(|max| max as usize)
}

fn read_contention(mut section: Section<'_>, problems: &mut Reader<'_>) -> Contention {
    let contention = Contention {
        share: number(&mut section, "share", 0.1, 0.001..=0.999, problems),
        low: number(&mut section, "low", 0.55, 0.001..=1.0, problems),
        high: number(&mut section, "high", 0.95, 0.001..=1.0, problems),
        lasts: time(&mut section, "lasts", 20.0, problems).max(0.001),
    };
    section.finish(problems);
    contention
}

pub(super) fn read_failure(
    mut section: Section<'_>,
    backends: usize,
    problems: &mut Reader<'_>,
) -> Outage {
    #[derive(Clone, Copy, PartialEq)]
    enum OutageWord {
        Crash,
        Errors,
        Hang,
        Node,
        Shrink,
        Slow,
    }
    let words = [
        ("crash", OutageWord::Crash),
        ("errors", OutageWord::Errors),
        ("hang", OutageWord::Hang),
        ("node", OutageWord::Node),
        ("shrink", OutageWord::Shrink),
        ("slow", OutageWord::Slow),
    ];
    let kind = match word(&mut section, "kind", &words, problems).unwrap_or(OutageWord::Crash) {
        OutageWord::Crash => OutageKind::Crash,
        OutageWord::Errors => OutageKind::Errors {
            status: count(&mut section, "status", 503, 200..=599, problems) as u16,
            after: time(&mut section, "after", 0.001, problems),
            portion: number(&mut section, "portion", 1.0, 0.0..=1.0, problems),
        },
        OutageWord::Hang => OutageKind::Hang,
        OutageWord::Node => OutageKind::Node,
        OutageWord::Shrink => OutageKind::Shrink {
            factor: number(&mut section, "factor", 0.5, 0.0001..=1.0, problems),
        },
        OutageWord::Slow => OutageKind::Slow {
            factor: number(&mut section, "factor", 0.1, 0.0001..=1.0, problems),
        },
    };
    let failure = Outage {
        kind,
        who: read_who(&mut section, backends, problems),
        at: time(&mut section, "at", 0.0, problems),
        lasts: time(&mut section, "lasts", f64::INFINITY, problems),
        every: time_if(&mut section, "every", problems).filter(|every| *every > 0.0),
    };
    section.finish(problems);
    failure
}

/// Reads which backends or nodes are affected: `count` or `share` of them at random, or the one
/// with the index `backend`.
fn read_who(section: &mut Section<'_>, all: usize, problems: &mut Reader<'_>) -> Who {
    let at = section.at;
    let most = i64::try_from(all).unwrap_or(i64::MAX);
    let one = section.integer("backend", "0", problems);
    let share = number_if(section, "share", 0.0..=1.0, problems);
    let any = count(section, "count", 1, 1..=most, problems);
    match (one, share) {
        (None, None) => Who::Any(any),
        (None, Some(share)) => Who::Any(((share * all as f64).round() as usize).max(1)),
        (Some(one), None) if (0..most).contains(&one.value) => {
            Who::These(vec![usize::try_from(one.value).unwrap_or_default()])
        }
        (Some(one), None) => {
            let fix = format!("write 0 to {}", most - 1);
            problems.error(one.at, "this backend does not exist", fix);
            Who::Any(1)
        }
        (Some(_), Some(_)) => {
            let fix = "keep one of backend, share and count";
            problems.error(at, "backend, share and count exclude each other", fix);
            Who::Any(1)
        }
    }
}
