//! The attempts of an exchange at its backends.

/// The state of a request that has waited for a backend to accept connections.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pause {
    pub(crate) refusals: u8,
    /// True while an attempt is started that must open a connection: an idle one would not show
    /// that the backend accepts new ones.
    pub(crate) is_probe: bool,
}
