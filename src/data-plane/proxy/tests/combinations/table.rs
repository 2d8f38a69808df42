//! The dimensions of the table, and rows that cover all pairs of their values.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::LazyLock;

use weir_fixtures::simulated::SeededRng;

use super::connection::Departure;
use super::feature::Feature;
use super::features::FEATURES;
use super::personas::{HONEST, HOSTILE, Opening, Persona, Tenant};

/// More features in a row need fewer rows, but hide each other's faults more often.
const FEATURES_PER_ROW: usize = 9;
const HOSTILE_PER_ROW: usize = 3;

/// The way in which a client reaches weir.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Transport {
    /// HTTP/1.1 without TLS.
    Plain,
    /// HTTP/1.1 with TLS.
    Tls,
    Http2,
    Http3,
    /// TLS to a tcp listener. The client sends HTTP/1.1, which weir only relays.
    Tcp,
}

/// The protocol between weir and the backends of HTTP requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protocol {
    Http1,
    Http1Tls,
    Http2,
    Http2Tls,
}

/// The kind of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Get,
    Upload,
    /// A response that comes in parts.
    Stream,
    Upgrade,
    Grpc,
}

/// Something that happens while every client is in the middle of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    /// A reload changes the weights of backends.
    Reload,
    /// The groups of the two tenants exchange their names, and the listeners get new ones.
    SwapNames,
    /// The first tenant gets a new group, and its previous backends accept no more connections.
    Move,
    /// Another CA is trusted for client certificates.
    NewCa,
    /// The features that reject clients are turned on.
    Restrict,
    /// The same, in a change that also renames the listeners.
    RenameAndRestrict,
    /// The worker drains, as it does in an upgrade.
    Stop,
    ClientsLeave,
    BackendDies,
    /// The backends and the queue of the first tenant get room for one request each.
    QueueFull,
}

impl Transport {
    pub(super) const ALL: &[Self] = &[Self::Plain, Self::Tls, Self::Http2, Self::Http3, Self::Tcp];
}

impl Protocol {
    pub(super) const ALL: &[Self] = &[Self::Http1, Self::Http1Tls, Self::Http2, Self::Http2Tls];

    pub(super) fn is_http2(self) -> bool {
        matches!(self, Self::Http2 | Self::Http2Tls)
    }

    pub(super) fn has_tls(self) -> bool {
        matches!(self, Self::Http1Tls | Self::Http2Tls)
    }
}

impl Kind {
    pub(super) const ALL: &[Self] = &[
        Self::Get,
        Self::Upload,
        Self::Stream,
        Self::Upgrade,
        Self::Grpc,
    ];

    pub(super) fn possible(transport: Transport, protocol: Protocol) -> Vec<Kind> {
        let kinds = Self::ALL.iter().copied();
        kinds
            .filter(|kind| kind.is_possible(transport, protocol))
            .collect()
    }

    fn is_possible(self, transport: Transport, protocol: Protocol) -> bool {
        let is_multiplexed = matches!(transport, Transport::Http2 | Transport::Http3);
        match self {
            Self::Get | Self::Upload | Self::Stream => true,
            Self::Upgrade => !is_multiplexed,
            Self::Grpc => is_multiplexed && protocol.is_http2(),
        }
    }
}

impl Event {
    const ALL: &[Self] = &[
        Self::Reload,
        Self::SwapNames,
        Self::Move,
        Self::NewCa,
        Self::Restrict,
        Self::RenameAndRestrict,
        Self::Stop,
        Self::ClientsLeave,
        Self::BackendDies,
        Self::QueueFull,
    ];

    pub(super) fn restricts(self) -> bool {
        matches!(self, Self::Restrict | Self::RenameAndRestrict)
    }
}

/// A value of any dimension. Features and hostile personas are positions in their lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Value {
    Event(Event),
    Protocol(Protocol),
    Feature(usize),
    Hostile(usize),
    Transport(Transport),
    Kind(Kind),
}

impl Value {
    /// Returns the values that apply to a whole row.
    fn of_rows() -> Vec<Value> {
        let events = Event::ALL.iter().copied().map(Value::Event);
        events
            .chain(Protocol::ALL.iter().copied().map(Value::Protocol))
            .chain((0..FEATURES.len()).map(Value::Feature))
            .chain((0..HOSTILE.len()).map(Value::Hostile))
            .collect()
    }

    /// Reports whether two different values can occur together.
    fn fits(self, other: Value) -> bool {
        match (self.min(other), self.max(other)) {
            (Value::Event(_), Value::Event(_))
            | (Value::Protocol(_), Value::Protocol(_))
            | (Value::Transport(_), Value::Transport(_))
            | (Value::Kind(_), Value::Kind(_)) => false,
            (Value::Feature(one), Value::Feature(other)) => {
                one != other && FEATURES[one].fits(&FEATURES[other])
            }
            (Value::Hostile(one), Value::Hostile(other)) => one != other,
            _ => Protocol::ALL.iter().any(|&protocol| {
                Transport::ALL.iter().any(|&transport| {
                    self.permits(transport, protocol) && other.permits(transport, protocol)
                })
            }),
        }
    }

    fn permits(self, transport: Transport, protocol: Protocol) -> bool {
        match self {
            Value::Event(_) => true,
            Value::Protocol(own) => own == protocol,
            Value::Feature(at) => FEATURES[at].protocols.contains(&protocol),
            Value::Hostile(at) => HOSTILE[at].transports.contains(&transport),
            Value::Transport(own) => own == transport,
            Value::Kind(kind) => kind.is_possible(transport, protocol),
        }
    }

    /// Returns how many values of its dimension a row has.
    fn places(self) -> usize {
        match self {
            Value::Feature(_) => FEATURES_PER_ROW,
            Value::Hostile(_) => HOSTILE_PER_ROW,
            _ => 1,
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Value::Feature(at) => f.write_str(FEATURES[at].name),
            Value::Hostile(at) => write!(f, "Hostile({})", HOSTILE[at].name),
            other => write!(f, "{other:?}"),
        }
    }
}

/// The values of one run.
#[derive(Clone)]
pub(super) struct Row(BTreeSet<Value>);

/// One client of a run.
#[derive(Clone, Copy)]
pub(super) struct Role {
    pub(super) persona: &'static Persona,
    pub(super) transport: Transport,
    /// The kind of the exchange that the event interrupts.
    pub(super) kind: Kind,
    /// The way in which it leaves, if that is the event.
    pub(super) departure: Departure,
}

static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| covering_rows(0));

/// Returns the number of seeds that cover all pairs.
pub(super) fn rows_count() -> u64 {
    ROWS.len() as u64
}

impl Row {
    /// Returns the row of a seed. Further seeds cover the pairs again, in other company.
    pub(super) fn of_seed(seed: u64) -> Row {
        let at = (seed % rows_count()) as usize;
        match seed / rows_count() {
            0 => ROWS[at].clone(),
            round => covering_rows(round).into_iter().cycle().nth(at).unwrap(),
        }
    }

    pub(super) fn values(&self) -> impl Iterator<Item = Value> {
        self.0.iter().copied()
    }

    pub(super) fn event(&self) -> Event {
        let mut events = Event::ALL.iter().copied();
        events
            .find(|&event| self.0.contains(&Value::Event(event)))
            .unwrap()
    }

    pub(super) fn protocol(&self) -> Protocol {
        let mut protocols = Protocol::ALL.iter().copied();
        protocols
            .find(|&protocol| self.0.contains(&Value::Protocol(protocol)))
            .unwrap()
    }

    pub(super) fn features(&self) -> Vec<&'static Feature> {
        let positions = (0..FEATURES.len()).filter(|at| self.0.contains(&Value::Feature(*at)));
        positions.map(|at| &FEATURES[at]).collect()
    }

    /// Returns a client for each persona and each of its transports. Every kind of exchange is
    /// among the honest HTTP clients of the first tenant, which has the features.
    pub(super) fn roles(&self, seed: u64) -> Vec<Role> {
        let mut rng = SeededRng::new(seed);
        let protocol = self.protocol();
        let hostile = (0..HOSTILE.len()).filter(|at| self.0.contains(&Value::Hostile(*at)));
        let personas: Vec<_> = HONEST
            .iter()
            .chain(hostile.map(|at| &HOSTILE[at]))
            .collect();
        loop {
            let mut roles = Vec::new();
            let mut possible = BTreeSet::new();
            let mut drawn = BTreeSet::new();
            for &persona in &personas {
                for &transport in persona.transports {
                    let kinds = Kind::possible(transport, protocol);
                    let kind = *draw(&mut rng, &kinds);
                    let is_central = persona.is_honest() && persona.tenant == Tenant::First;
                    if is_central && !persona.is_late && transport != Transport::Tcp {
                        possible.extend(kinds);
                        drawn.insert(kind);
                    }
                    roles.push(Role {
                        persona,
                        transport,
                        kind,
                        departure: *draw(&mut rng, Departure::ALL),
                    });
                }
            }
            if drawn == possible {
                return roles;
            }
        }
    }
}

pub(super) fn draw<'a, T>(rng: &mut SeededRng, values: &'a [T]) -> &'a T {
    &values[rng.below(values.len() as u64) as usize]
}

/// Returns rows in which all pairs occur. A row begins with a missing pair, and then takes the
/// values that add most missing pairs.
fn covering_rows(round: u64) -> Vec<Row> {
    let mut rng = SeededRng::new(round);
    let values = Value::of_rows();
    let fits: Vec<Vec<bool>> = values
        .iter()
        .map(|one| values.iter().map(|other| one.fits(*other)).collect())
        .collect();
    let mut is_missing = fits.clone();
    let mut rows = Vec::new();
    loop {
        let first = (0..values.len())
            .max_by_key(|at| is_missing[*at].iter().filter(|is| **is).count())
            .unwrap();
        let Some(second) = is_missing[first].iter().position(|is| *is) else {
            return rows;
        };
        let mut row = vec![first, second];
        loop {
            let has_room = |at: &usize| {
                let dimension = std::mem::discriminant(&values[*at]);
                let is_rival =
                    |taken: &&usize| std::mem::discriminant(&values[**taken]) == dimension;
                row.iter().filter(is_rival).count() < values[*at].places()
                    && row.iter().all(|taken| fits[*at][*taken])
            };
            let best = (0..values.len()).filter(has_room).max_by_key(|at| {
                // The dimensions with one place come first, so that no feature can exclude them.
                let gain = row.iter().filter(|taken| is_missing[*at][**taken]).count();
                (values[*at].places() == 1, gain, rng.below(1000))
            });
            let Some(best) = best else { break };
            row.push(best);
        }
        for &one in &row {
            row.iter().for_each(|&other| is_missing[one][other] = false);
        }
        rows.push(Row(row.iter().map(|at| values[*at]).collect()));
    }
}

#[test]
fn usual_seeds_cover_every_pair() {
    let mut values = Value::of_rows();
    values.extend(Transport::ALL.iter().copied().map(Value::Transport));
    values.extend(Kind::ALL.iter().copied().map(Value::Kind));
    let mut seen = BTreeSet::new();
    let mut meet = |values: &[Value], others: &[Value]| {
        for &one in values {
            seen.extend(others.iter().map(|&other| (one.min(other), one.max(other))));
        }
    };
    for seed in 0..rows_count() {
        let row = Row::of_seed(seed);
        let of_row: Vec<Value> = row.values().collect();
        meet(&of_row, &of_row);
        for role in row.roles(seed) {
            let own = [Value::Transport(role.transport), Value::Kind(role.kind)];
            let mut applying = of_row.clone();
            applying.retain(|value| match *value {
                Value::Hostile(at) => HOSTILE[at].name == role.persona.name,
                Value::Feature(_) => role.persona.tenant == Tenant::First,
                _ => true,
            });
            meet(&own, &own);
            meet(&own, &applying);
            if role.persona.opening == Opening::EachKind {
                let kinds = Kind::possible(role.transport, row.protocol());
                let kinds: Vec<Value> = kinds.into_iter().map(Value::Kind).collect();
                applying.retain(|value| !matches!(value, Value::Event(_)));
                meet(&kinds, &applying);
            }
        }
    }
    let mut missing = Vec::new();
    for &one in &values {
        for &other in &values {
            if one < other && one.fits(other) && !seen.contains(&(one, other)) {
                missing.push(format!("{one} with {other}"));
            }
        }
    }
    assert_eq!(missing, Vec::<String>::new());
}
