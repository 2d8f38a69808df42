//! The backends that an active limit applies to, and their windows.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weir_base::id::BackendSlot;

use super::window::Window;

/// Windows of this mean size can hardly shrink any further.
pub(crate) const SMALL_SIZE: usize = 3;

/// The size of a window at the proof.
const INITIAL_SIZE: f32 = 2.0;

#[derive(Default)]
pub(super) struct BackendWindows {
    by_backend: BTreeMap<BackendSlot, Window>,
    /// The window with which every other backend begins. `None` if those are not limited.
    others: Option<Window>,
    /// The backends that have lost their windows, because they are slow without a queue.
    released: BTreeSet<BackendSlot>,
}

impl BackendWindows {
    /// Continues the windows of a previous process, which had this `size`.
    pub(super) fn resume(size: f32) -> BackendWindows {
        BackendWindows {
            others: Some(Window::resume(size)),
            ..BackendWindows::default()
        }
    }

    /// Returns the number of backends that have a window.
    pub(super) fn count(&self) -> usize {
        self.by_backend.len()
    }

    pub(super) fn window(&self, backend: BackendSlot) -> Option<&Window> {
        self.by_backend.get(&backend)
    }

    pub(super) fn window_mut(&mut self, backend: BackendSlot) -> Option<&mut Window> {
        self.by_backend.get_mut(&backend)
    }

    /// Returns the window of a backend, which is new if this is its first request under the limit.
    pub(super) fn open(&mut self, backend: BackendSlot) -> Option<&mut Window> {
        match self.by_backend.entry(backend) {
            Entry::Occupied(entry) => Some(entry.into_mut()),
            Entry::Vacant(entry) => Some(entry.insert(self.others.clone()?)),
        }
    }

    /// Applies the limit to one more backend, or to all.
    pub(super) fn cover(&mut self, backend: Option<BackendSlot>) {
        let window = Window::new(INITIAL_SIZE);
        match backend {
            Some(backend) => self.by_backend.entry(backend).or_insert(window),
            None => self.others.get_or_insert(window),
        };
    }

    pub(super) fn covers(&self, backend: BackendSlot) -> bool {
        self.covers_all() || self.by_backend.contains_key(&backend)
    }

    pub(super) fn covers_all(&self) -> bool {
        self.others.is_some()
    }

    /// Ends the limit for one backend of a group with affinity, if it has become slower. The others
    /// keep the base times low, so its window would never grow. Returns true if it has done so.
    pub(super) fn release_if_slower(&mut self, backend: BackendSlot, now: Duration) -> bool {
        let is_in_vain = self.window(backend).is_some_and(|one| one.is_in_vain(now));
        let is_slower = is_in_vain && !self.covers_all();
        if is_slower {
            self.by_backend.remove(&backend);
            self.released.insert(backend);
        }
        is_slower
    }

    pub(super) fn has_released(&self, backend: BackendSlot) -> bool {
        self.released.contains(&backend)
    }

    pub(super) fn has_released_any(&self) -> bool {
        !self.released.is_empty()
    }

    /// Reports whether a backend may still work on the requests from before the limit.
    pub(super) fn is_draining(&self, backend: BackendSlot) -> bool {
        self.covers(backend) && !self.window(backend).is_some_and(Window::is_drained)
    }

    pub(super) fn has_response(&self) -> bool {
        self.by_backend.values().any(Window::is_drained)
    }

    pub(super) fn are_small(&self) -> bool {
        let sizes = self.by_backend.values().map(|window| window.size(true));
        sizes.sum::<usize>() <= SMALL_SIZE * self.count()
    }

    pub(super) fn total_room(&self, is_proved: bool, now: Duration) -> usize {
        let windows = self.by_backend.values();
        windows.map(|window| window.room(is_proved, now)).sum()
    }
}
