//! The backends that one exchange has tried.

use weir_base::cold::unlikely;
use weir_base::id::BackendIndex;

/// Maximum number of backends that one exchange may try, the first included. It bounds the size of
/// [`AttemptedBackends`], which is copied with every exchange.
pub const TRIED_MAX: usize = 16;

/// The backends an exchange has tried, by their index in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttemptedBackends {
    indices: [u32; TRIED_MAX],
    count: u8,
}

impl Default for AttemptedBackends {
    fn default() -> Self {
        AttemptedBackends::NONE
    }
}

impl AttemptedBackends {
    /// The empty set.
    pub const NONE: AttemptedBackends = AttemptedBackends {
        indices: [0; TRIED_MAX],
        count: 0,
    };

    /// Adds `backend`. A full set stays as it is; the policies then offer no further backend.
    pub fn insert(&mut self, backend: BackendIndex) {
        if !self.contains(backend) && !self.is_full() {
            self.indices[usize::from(self.count)] = backend.0;
            self.count += 1;
        }
    }

    #[inline]
    #[must_use]
    pub fn contains(&self, backend: BackendIndex) -> bool {
        unlikely(self.count > 0) && self.indices[..usize::from(self.count)].contains(&backend.0)
    }

    pub fn iter(&self) -> impl Iterator<Item = BackendIndex> {
        self.indices[..self.len()].iter().copied().map(BackendIndex)
    }

    /// Returns the number of backends tried.
    #[must_use]
    pub fn len(&self) -> usize {
        usize::from(self.count)
    }

    /// Returns whether no backend was tried.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns whether the exchange has tried as many backends as it may.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.len() == TRIED_MAX
    }
}
