//! Least connections: the backend with the fewest requests in flight.
//!
//! Requests are summed over all workers of the node. If each worker counted only its own, all
//! workers would send a burst to the same idle backend, which causes a long tail. If several
//! backends have equally few requests, they take (weighted) turns, so the requests to an idle group
//! go round.
//!
//! With unequal weights the measure is (in flight + 1) / weight, and 0 for an idle backend, as in
//! HAProxy. If an idle backend counted as 1 / weight, a light one would get nothing while a heavy
//! one is idle as well.
//!
//! Two rules keep the search short. The search ends at the first idle backend, because none has
//! less load. And only groups of up to [`EXACT_MAX`] are searched as a whole; in a larger group the
//! search compares the backend whose turn it is with one drawn from each of [`PARTS`] equal parts
//! of the others. This sample is spread over the list, because similar backends are often adjacent
//! there, and a search of neighbours would sometimes find only slow ones. The best of the sample is
//! nearly as good as the best of all (README.md has the figures). Drawing also prevents all workers
//! from choosing the same backend, as they would if each searched the whole group.

use super::alias::below;
use super::state::Draws;
use super::weighted_schedule::Cycle;
use super::{Choice, PickState, around};
use crate::backends::availability::RAMP_FULL;
use crate::table::Backend;

/// Maximum number of backends in a group that is searched as a whole.
pub(super) const EXACT_MAX: usize = 16;

/// Number of parts of a larger group; each pick compares one backend of each part.
const PARTS: u32 = 7;

/// The number of backends that each pick compares in a larger group.
const SAMPLE: usize = PARTS as usize + 1;

/// The data that a search reads about a ready backend; eight fit one cache line.
pub(super) struct ReadyBackend {
    slot: u32,
    weight: f32,
}

/// The ready backends, by their positions.
pub(super) struct ReadyBackends(Box<[ReadyBackend]>);

impl ReadyBackends {
    pub(super) fn new(backends: &[Backend], ready: &[u32]) -> ReadyBackends {
        ReadyBackends(
            ready
                .iter()
                .map(|index| {
                    let backend = &backends[*index as usize];
                    ReadyBackend {
                        slot: backend.slot.0,
                        weight: f32::from(backend.weight),
                    }
                })
                .collect(),
        )
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.0)
    }
}

/// Picks a backend; the search begins with the one whose turn it is.
pub(super) fn pick(
    choice: &Choice<'_>,
    state: &mut PickState,
    cycle: &Cycle,
    backends: &ReadyBackends,
) -> Option<u32> {
    let turn = state.start(cycle.len());
    if cycle.is_even() {
        let at = find(choice, state, backends, turn, |in_flight, _| in_flight)?;
        state.advance(at, cycle.len());
        return Some(choice.policy.ready[at as usize]);
    }
    // Comparing the bits is enough, because those of non-negative floats are ordered as the numbers
    // are. Equal quotients, such as 1/2 and 2/4, have the same bits; so do some that differ by less
    // than one in ten million.
    let at = find(
        choice,
        state,
        backends,
        cycle.at(turn),
        |in_flight, backend| (measure(in_flight) as f32 / backend.weight).to_bits(),
    );
    state.advance(turn, cycle.len());
    at.map(|at| choice.policy.ready[at as usize])
}

/// Returns the position with the least `measure`. In a large group only a sample is compared. The
/// search begins at `start`, and the first of equals wins.
#[inline(always)]
fn find(
    choice: &Choice<'_>,
    state: &mut PickState,
    backends: &ReadyBackends,
    start: u32,
    measure: impl Fn(u32, &ReadyBackend) -> u32,
) -> Option<u32> {
    let count = choice.policy.ready.len();
    let search = |places: &[u32]| {
        guessed(choice, |view| {
            first_least(places, |at| {
                let backend = &backends.0[at as usize];
                Some(measure(seen(choice, at, backend, view)?, backend))
            })
        })
    };
    if count <= EXACT_MAX {
        let mut places = [0; EXACT_MAX];
        let all = places.iter_mut().zip(around(start, count as u32));
        all.for_each(|(place, at)| *place = at);
        return search(&places[..count]);
    }
    let found = search(&sample(start, count as u32, state.random()));
    found.or_else(|| choice.first_from(start).map(|(at, _)| at))
}

/// Returns `start`, and one position from each part of the others.
#[inline]
fn sample(start: u32, count: u32, random: u64) -> [u32; SAMPLE] {
    let width = (count - 1) / PARTS;
    let longer = (count - 1) % PARTS;
    let mut draws = Draws::new(random);
    let mut from = start + 1;
    let mut places = [start; SAMPLE];
    for (part, place) in (0..PARTS).zip(&mut places[1..]) {
        let width = width + u32::from(part < longer);
        let at = from + below(draws.draw(), width as usize) as u32;
        *place = if at < count { at } else { at - count };
        from += width;
    }
    places
}

/// The data that a search reads about each backend.
#[derive(Clone, Copy, PartialEq, Eq)]
enum View {
    /// Only the backend's requests in flight.
    Loads,
    /// Whether the backend is eligible, and its load: its requests in flight and the reported ones
    /// of direct clients, scaled by its ramp and its handicap.
    Whole,
}

/// Returns the position that `search` finds. The first search reads only the requests in flight.
/// Its result is right if that backend is eligible and trusted, has its full share and reports no
/// requests of direct clients: each of these can only raise the load of the others. Usually this
/// saves reading the availability of all others.
#[inline]
fn guessed(choice: &Choice<'_>, search: impl Fn(View) -> Option<u32>) -> Option<u32> {
    let at = search(View::Loads)?;
    let index = choice.policy.ready[at as usize];
    let word = choice.policy.word(index);
    let is_whole =
        word.ramp() == RAMP_FULL && word.others() == 0 && choice.error_handicap(index) == 1.0;
    if is_whole && choice.is_eligible(index) {
        Some(at)
    } else {
        search(View::Whole)
    }
}

/// Returns the first of these positions with the least value. Value and position are packed into
/// one number, so the search is a minimum without unpredictable branches.
#[inline(always)]
fn first_least(places: &[u32], measure: impl Fn(u32) -> Option<u32>) -> Option<u32> {
    let mut least = u64::MAX;
    for (order, at) in (0_u64..).zip(places) {
        let Some(value) = measure(*at) else {
            continue;
        };
        least = least.min(u64::from(value) << 32 | order);
        if value == 0 {
            break;
        }
    }
    places.get(least as u32 as usize).copied()
}

/// Returns the load of a backend; `None` if it is not eligible.
#[inline(always)]
fn seen(choice: &Choice<'_>, at: u32, backend: &ReadyBackend, view: View) -> Option<u32> {
    match view {
        View::Loads => Some(choice.policy.board.in_flight(backend.slot)),
        View::Whole => {
            let index = choice.policy.ready[at as usize];
            choice.is_eligible(index).then(|| choice.load(index))
        }
    }
}

/// Returns whether the `left` backend has less load for its weight than the `right` one.
pub(super) fn is_less(choice: &Choice<'_>, left: u32, right: u32) -> bool {
    let policy = choice.policy;
    let left_load = u64::from(measure(choice.load(left)));
    let right_load = u64::from(measure(choice.load(right)));
    let left_weight = u64::from(policy.weight(left));
    let right_weight = u64::from(policy.weight(right));
    left_load * right_weight < right_load * left_weight
}

/// Returns the requests in flight plus the new one; 0 if the backend is idle.
#[inline]
fn measure(in_flight: u32) -> u32 {
    in_flight.saturating_add(u32::from(in_flight > 0))
}
