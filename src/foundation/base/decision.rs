//! Why a backend was selected, as in logs and traces.

use strum::{IntoStaticStr, VariantArray};

/// The reason why the last backend of a request was selected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, VariantArray, IntoStaticStr)]
#[repr(u8)]
#[strum(serialize_all = "snake_case")]
pub enum SelectionReason {
    /// No backend was selected.
    #[default]
    Nobody,
    /// The group's policy chose the backend by load, by weight or in rotation.
    Policy,
    /// The group's policy chose the backend by the key of the request.
    Key,
    /// The client is sticky to this backend.
    Sticky,
    /// The previous backend failed, and the policy chose again.
    Retry,
    /// The backend had been ejected, and this request is a half-open probe.
    HalfOpenProbe,
    /// The backend responded to a hedge before the first attempt got a response.
    Hedge,
}

impl SelectionReason {
    /// Returns the name used in logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_follow_the_order_of_all() {
        for (position, reason) in SelectionReason::VARIANTS.iter().copied().enumerate() {
            assert_eq!(reason as usize, position);
            assert!(!reason.name().is_empty());
        }
    }
}
