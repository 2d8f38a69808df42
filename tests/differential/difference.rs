//! Compares what two proxies did with a request.

use std::collections::BTreeSet;
use std::fmt;

use crate::backends::{AUTH, Received};
use crate::imported::{ImportResult, PLACEHOLDER_STATUS};
use crate::request::{Head, TestRequest};

/// What happened to a request.
pub struct Observation {
    /// `None` if the proxy closed the connection instead of responding.
    pub response: Option<Head>,
    pub received: Vec<Received>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Aspect {
    /// Only weir forwarded the request, or served it.
    Admitted,
    /// Only the original forwarded it.
    Rejected,
    Backend,
    Target,
    Status,
    Location,
    RequestHeader(String),
    ResponseHeader(String),
}

/// An [`Aspect`] without the name of its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DifferenceKind {
    Admitted,
    Target,
    Backend,
    Rejected,
    Status,
    Location,
    RequestHeader,
    ResponseHeader,
}

pub struct Difference<'a> {
    pub aspect: Aspect,
    pub request: &'a TestRequest,
    pub old: &'a Observation,
    /// What the original did with [`TestRequest::readings`], perhaps also without its rewrites.
    readings: &'a [Observation],
    pub new: &'a Observation,
}

/// The values of a request header, each as one list.
pub struct HeaderValues {
    pub sent: String,
    pub old: String,
    pub new: String,
}

/// A kind of difference that is acceptable if the report mentions it.
pub struct Excuse {
    /// A part of the note, which must be about something missing or different.
    pub note: &'static str,
    /// Returns true for the differences that a reader of the note would expect.
    pub covers: fn(&Difference<'_>) -> bool,
}

/// Excuses that apply to every original.
const SHARED_EXCUSES: &[Excuse] = &[
    Excuse {
        note: "placeholder",
        covers: |difference| difference.new.status() == Some(PLACEHOLDER_STATUS),
    },
    Excuse {
        note: "drops the forwarding headers",
        covers: |difference| difference.drops_forwarding_header(),
    },
    Excuse {
        note: "appends their address to X-Forwarded-For",
        covers: |difference| difference.appends_proxy(),
    },
    Excuse {
        note: "believes the X-Forwarded-Proto of these proxies when it redirects",
        covers: |difference| difference.locations().is_some_and(|(old, new)| old == new),
    },
    Excuse {
        note: "if a header X_A would change the result",
        covers: |difference| {
            let mut headers = difference.request.headers.iter();
            difference.new.status() == Some(400) && headers.any(|(name, _)| name.contains('_'))
        },
    },
    Excuse {
        note: "also removes X_A",
        covers: |difference| {
            let values = difference.request_header(|name| name.contains('_'));
            values.is_some_and(|values| values.new.is_empty())
        },
    },
];

/// Request headers that describe one connection.
const HOP_HEADERS: [&str; 3] = ["connection", "keep-alive", "content-length"];
/// Request headers that weir adds. They are compared only if the original sends them too.
const ADDED_HEADERS: [&str; 4] = [
    "cdn-loop",
    "x-forwarded-for",
    "x-forwarded-proto",
    "x-request-id",
];

impl Aspect {
    pub fn kind(&self) -> DifferenceKind {
        match self {
            Aspect::Admitted => DifferenceKind::Admitted,
            Aspect::Rejected => DifferenceKind::Rejected,
            Aspect::Backend => DifferenceKind::Backend,
            Aspect::Target => DifferenceKind::Target,
            Aspect::Status => DifferenceKind::Status,
            Aspect::Location => DifferenceKind::Location,
            Aspect::RequestHeader(_) => DifferenceKind::RequestHeader,
            Aspect::ResponseHeader(_) => DifferenceKind::ResponseHeader,
        }
    }
}

impl DifferenceKind {
    pub const ALL: [DifferenceKind; 8] = [
        Self::Admitted,
        Self::Target,
        Self::Backend,
        Self::Rejected,
        Self::Status,
        Self::Location,
        Self::RequestHeader,
        Self::ResponseHeader,
    ];

    pub fn description(self) -> &'static str {
        match self {
            Self::Admitted => "weir admits what the original rejects",
            Self::Target => "another target",
            Self::Backend => "another backend",
            Self::Rejected => "weir rejects what the original admits",
            Self::Status => "another status",
            Self::Location => "another Location",
            Self::RequestHeader => "another request header",
            Self::ResponseHeader => "another response header",
        }
    }
}

impl Observation {
    fn is_success(&self) -> bool {
        matches!(self.status(), Some(200..300))
    }

    pub fn status(&self) -> Option<u16> {
        self.response.as_ref()?.second_word().parse().ok()
    }

    /// Returns the request that reached an application, as opposed to the authentication service.
    pub fn forwarded(&self) -> Option<&Received> {
        self.received.iter().find(|request| request.backend != AUTH)
    }

    /// Returns `Location` as a client resolves it.
    pub fn location(&self, request: &TestRequest) -> Option<String> {
        let location = *self.response.as_ref()?.values("location").first()?;
        Some(match request.values("host").first() {
            Some(host) if location.starts_with('/') => format!("http://{host}{location}"),
            _ => location.to_owned(),
        })
    }
}

impl<'a> Difference<'a> {
    pub fn between(
        request: &'a TestRequest,
        readings: &'a [Observation],
        new: &'a Observation,
    ) -> Vec<Difference<'a>> {
        let old = &readings[0];
        let aspects = aspects(request, old, new).into_iter();
        aspects
            .map(|aspect| Difference {
                aspect,
                request,
                old,
                readings,
                new,
            })
            .collect()
    }

    /// Returns true if weir's backend and status are those of the original for some reading of the
    /// request. An excuse for an ambiguous request needs this, or it would cover every outcome.
    pub fn follows_a_reading(&self) -> bool {
        // weir responds with 403 where the original closes the connection.
        let outcome = |side: &Observation| {
            (
                side.forwarded().map(|got| got.backend),
                side.status().unwrap_or(403),
            )
        };
        self.readings
            .iter()
            .any(|reading| outcome(reading) == outcome(self.new))
    }

    /// Returns the values that the backends of the original and of weir got, if the difference is
    /// in a request header whose name passes a test.
    pub fn request_header(&self, is_meant: impl Fn(&str) -> bool) -> Option<HeaderValues> {
        let Aspect::RequestHeader(name) = &self.aspect else {
            return None;
        };
        is_meant(name).then_some(())?;
        Some(HeaderValues {
            sent: list(self.request.values(name)),
            old: list(self.old.forwarded()?.head.values(name)),
            new: list(self.new.forwarded()?.head.values(name)),
        })
    }

    /// Returns the addresses of both redirects, if they are the difference. A scheme that weir has
    /// taken from the request does not count, because it can accompany any other difference.
    pub fn locations(&self) -> Option<(String, String)> {
        let old = self.old.location(self.request)?;
        let mut new = self.new.location(self.request)?;
        if self.request.values("x-forwarded-proto") == ["https"] && old.starts_with("http:") {
            new = new.replacen("https:", "http:", 1);
        }
        (self.aspect == Aspect::Location).then_some((old, new))
    }

    /// Returns true if weir has dropped a forwarding header of the client, or a part of it.
    pub fn drops_forwarding_header(&self) -> bool {
        let values = self
            .request_header(|name| name.starts_with("x-forwarded-") || name.starts_with("x-real-"));
        values.is_some_and(|HeaderValues { sent, old, new }| {
            let is_gone = !new.starts_with(&sent) || old == format!("{sent}, {new}");
            old.starts_with(&sent) && !sent.is_empty() && is_gone
        })
    }

    /// Returns true if weir has kept the `X-Forwarded-For` of a proxy and appended its address,
    /// where the original appends nothing or the address that the proxy claims.
    pub fn appends_proxy(&self) -> bool {
        let values = self.request_header(|name| name == "x-forwarded-for");
        let proxy = self.request.client.to_string();
        let claimed = list(self.request.values("x-real-ip"));
        values.is_some_and(|HeaderValues { sent, old, new }| {
            new == list(vec![&sent, &proxy])
                && old
                    .split(", ")
                    .all(|entry| new.contains(entry) || claimed.contains(entry))
        })
    }

    /// Returns the note of the first excuse that covers this difference and is in the report.
    pub fn excuse(&self, excuses: &[Excuse], imported: &ImportResult) -> Option<&'static str> {
        let mut all = SHARED_EXCUSES.iter().chain(excuses);
        let found = all.find(|excuse| (excuse.covers)(self) && imported.reports(excuse.note));
        found.map(|excuse| excuse.note)
    }
}

fn aspects(request: &TestRequest, old: &Observation, new: &Observation) -> Vec<Aspect> {
    let mut aspects = Vec::new();
    match (old.forwarded(), new.forwarded()) {
        (None, Some(_)) => return vec![Aspect::Admitted],
        (Some(_), None) => return vec![Aspect::Rejected],
        (Some(old), Some(new)) if old.backend != new.backend => return vec![Aspect::Backend],
        (Some(old), Some(new)) => {
            if old.head.second_word() != new.head.second_word() {
                aspects.push(Aspect::Target);
            }
            let names = differing_headers(&old.head, &new.head)
                .into_iter()
                .filter(|name| {
                    let is_added = ADDED_HEADERS.contains(name) && old.head.values(name).is_empty();
                    !HOP_HEADERS.contains(name) && !is_added
                });
            aspects.extend(names.map(|name| Aspect::RequestHeader(name.to_owned())));
        }
        (None, None) if new.is_success() && !old.is_success() => return vec![Aspect::Admitted],
        (None, None) => {}
    }
    if old.status() != new.status() {
        aspects.push(Aspect::Status);
    } else if old.location(request) != new.location(request) {
        aspects.push(Aspect::Location);
    } else if let (Some(old), Some(new)) = (&old.response, &new.response) {
        // Each proxy has standard headers of its own, so generators use names with "x-".
        let names = differing_headers(old, new).into_iter();
        let own = names.filter(|name| name.starts_with("x-") && *name != "x-request-id");
        aspects.extend(own.map(|name| Aspect::ResponseHeader(name.to_owned())));
    }
    aspects
}

/// Returns the names of the headers whose values differ. Several lines count as one list, and an
/// empty line as none.
fn differing_headers<'h>(old: &'h Head, new: &'h Head) -> BTreeSet<&'h str> {
    let names = old
        .headers
        .iter()
        .chain(&new.headers)
        .map(|(name, _)| &**name);
    names
        .filter(|name| list(old.values(name)) != list(new.values(name)))
        .collect()
}

pub fn list(mut values: Vec<&str>) -> String {
    values.retain(|value| !value.is_empty());
    values.join(", ")
}

impl fmt::Display for Difference<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.aspect, self.request)?;
        for (name, observation) in [("original", self.old), ("weir", self.new)] {
            write!(f, "\n  {name:>8}: {:?}", observation.status())?;
            if let Some(location) = observation.location(self.request) {
                write!(f, " to {location}")?;
            }
            if let (Aspect::ResponseHeader(name), Some(head)) =
                (&self.aspect, &observation.response)
            {
                write!(f, " {:?}", head.values(name))?;
            }
            for Received { backend, head } in &observation.received {
                write!(f, ", {backend} got {}", head.first_line)?;
                if let Aspect::RequestHeader(name) = &self.aspect {
                    write!(f, " {:?}", head.values(name))?;
                }
            }
        }
        Ok(())
    }
}
