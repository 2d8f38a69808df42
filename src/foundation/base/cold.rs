//! Branch hints for code that an ordinary request does not reach.
//!
//! The compiler places such code elsewhere, so that the code that always runs is contiguous. That
//! matters because the code of one request is larger than the L1 instruction cache. A hint changes
//! only where code is placed, never what it does.

use std::hint::cold_path;

/// A condition or an optional value that can be marked as unlikely.
pub trait Branch {
    /// Returns the value unchanged; the path on which it is true or `Some` is marked as cold.
    #[must_use]
    fn marked(self) -> Self;
}

impl Branch for bool {
    #[inline(always)]
    fn marked(self) -> bool {
        if self {
            cold_path();
            true
        } else {
            false
        }
    }
}

impl<T> Branch for Option<T> {
    #[inline(always)]
    fn marked(self) -> Option<T> {
        match self {
            Some(value) => {
                cold_path();
                Some(value)
            }
            None => None,
        }
    }
}

/// Returns `chance` unchanged, and hints that it is hardly ever true or `Some`.
#[inline(always)]
#[must_use]
pub fn unlikely<T: Branch>(chance: T) -> T {
    chance.marked()
}

/// Returns `there` unchanged, and hints that it is hardly ever `None`.
#[inline(always)]
#[must_use]
pub(crate) fn mostly<T>(there: Option<T>) -> Option<T> {
    match there {
        Some(value) => Some(value),
        None => {
            cold_path();
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn branch_hints_return_their_argument_unchanged() {
        assert!(unlikely(true) && !unlikely(false));
        assert_eq!((unlikely(Some(3)), unlikely(None::<u8>)), (Some(3), None));
        assert_eq!((mostly(Some(3)), mostly(None::<u8>)), (Some(3), None));
    }
}
